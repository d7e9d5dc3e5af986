//! Rules about requests, on every way to an instance.

use anyhow::{Context as _, Result};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{ip, wait_for};
use overlay_tests::mesh::{HOSTS, call};
use overlay_tests::refusal::Denial;
use overlay_tests::sites::{Backend, Wire, metric};
use overlay_wire::service::Registration;
use std::io::{BufRead as _, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use crate::mesh::{DENIED, PASSED, await_verdict, check_items_only, mesh};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_holds_on_every_way_in_and_the_instance_sees_the_same_clients() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let ([[remote, _], [server, local]], outside) = (&mesh.containers, mesh.lab.switch());
    let (h1, h2) = (mesh.lab.host("h1")?, mesh.lab.host("h2")?);
    let (plain, routed) = (mesh.service("items")?, mesh.service("front")?);
    let backends = mesh.dual_backend(server, "items")?;
    mesh.route("front", "to = 'items'")?;
    // A client outside needs an address of its own in each family.
    ip(&format!("-n {} addr add 2001:db8::fe/128 dev lo", outside.namespace()))?;
    let mut ways = Vec::new();
    for (family, backend) in backends.iter().enumerate() {
        let port = mesh.fresh_port();
        HOSTS
            .iter()
            .try_for_each(|host| mesh.ctl(host, &format!("nat publish {port} {}", backend.address)).map(drop))?;
        let [on_h1, on_h2] = [h1, h2].map(|it| [IpAddr::from(it.underlay_v4()), it.underlay_v6().into()][family]);
        for from in [&remote.view, &local.view, h1.view(), h2.view()] {
            ways.extend([plain[family], routed[family], backend.address].map(|to| (from, to)));
        }
        ways.extend([&outside, &local.view, h2.view()].map(|from| (from, SocketAddr::new(on_h2, port))));
        ways.extend([(&outside, SocketAddr::new(on_h1, port)), (&server.view, plain[family])]);
        ways.extend((family == 0).then(|| (h2.view(), SocketAddr::from(([127, 0, 0, 1], port)))));
    }
    let on_each_way = |work: fn(&View, SocketAddr) -> Result<String>| {
        std::thread::scope(|scope| {
            let threads: Vec<_> = ways.iter().map(|&(from, to)| scope.spawn(move || work(from, to))).collect();
            threads.into_iter().map(|it| it.join().unwrap().map_err(|error| format!("{error:#}"))).collect::<Vec<_>>()
        })
    };
    let before = on_each_way(|from, to| Ok(call(from, to)?.ask("POST api/admin", &[])?.header("x-client").to_owned()));
    mesh.own_policy(
        &HOSTS,
        &format!("allow tcp/{} from any to service:items http GET,HEAD /items", backends[0].address.port()),
    )?;
    backends.iter().for_each(|it| drop(it.kept()));
    let mut faults = Vec::new();
    for ((from, to), (before, after)) in ways.iter().zip(before.into_iter().zip(on_each_way(check_items_only))) {
        // The instance could not tell the proxy's connection for its own host from that host's.
        let is_masked =
            |it: &String| from.namespace() == h2.view().namespace() && ["10.42.2.2", "fd42:0:0:2::2"].contains(&&**it);
        if !after.as_ref().is_ok_and(|it| before.as_ref().is_ok_and(|before| before == it || is_masked(it))) {
            faults.push(format!("from {} to {to}: without the rule {before:?}, with it {after:?}", from.namespace()));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    let received: Vec<_> = backends.iter().flat_map(Backend::kept).collect();
    assert!(
        received.len() == ways.len() && received.iter().all(|it| it.head.starts_with("GET /items/1 ")),
        "{received:?}"
    );
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_about_a_service_also_holds_at_the_other_address_of_its_container() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[remote, _], [server, local]] = &mesh.containers;
    let (port, addresses) = (mesh.fresh_port(), [IpAddr::from(server.v4), server.v6.into()]);
    let _backend = Backend::start(server.view.namespace(), (Ipv6Addr::UNSPECIFIED, port).into(), "both".into())?;
    for (service, [registered, other]) in [("only4", addresses), ("only6", [addresses[1], addresses[0]])] {
        mesh.register("h2", Registration { id: service.into(), ..Registration::new(service, registered, port) })?;
        mesh.own_policy(&HOSTS, &format!("allow tcp/{port} from any to service:{service} http GET /items"))?;
        for from in [&remote.view, &local.view, mesh.lab.host("h2")?.view()] {
            let checked = check_items_only(from, SocketAddr::new(other, port));
            checked.with_context(|| format!("from {} to {other}", from.namespace()))?;
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn neighbour_on_a_bridge_cannot_get_around_a_rule() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    mesh.ctl("h2", "network create wide --mode bridge")?;
    let (server, neighbour) = (mesh.attach("h2wide1", "--network wide")?, mesh.attach("h2wide2", "--network wide")?);
    let (vips, backends) = (mesh.service("wide")?, mesh.dual_backend(&server, "wide")?);
    for backend in &backends {
        assert_eq!(call(&neighbour.view, backend.address)?.ask("POST wide", &[])?.verdict(), PASSED);
    }
    mesh.own_policy(
        &["h2"],
        &format!("allow tcp/{} from any to service:wide http GET /items", backends[0].address.port()),
    )?;
    let guard = Denial::in_kernel(mesh.lab.host("h2")?.view(), "bridge overlay", &["rule about requests"]);
    for (to, backend) in vips.into_iter().zip(&backends) {
        guard.of_connection(neighbour.view.namespace(), backend.address)?;
        check_items_only(&neighbour.view, to).with_context(|| format!("to {to}"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_is_audited_then_enforced_and_changed_under_open_connections() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[web, stranger], [server, local]] = &mesh.containers;
    let ([to, _], backend) = (mesh.service("ledger")?, mesh.backend(server, "ledger")?);
    let (port, h2) = (backend.address.port(), mesh.lab.host("h2")?.view());
    let put_in_force = |clause: &str| {
        let rules = ["role=web", &local.v4.to_string(), "host:h2"]
            .map(|from| format!("allow tcp/{port} from {from} to service:ledger http {clause}\n"));
        mesh.own_policy(&HOSTS, &format!("{}reject tcp/{port} from any to service:ledger", rules.concat()))
    };
    let mut older = [call(&web.view, to)?, call(&local.view, backend.address)?];
    let posts = |wire: &mut Wire| wire.ask("POST ledger", &[]).is_ok_and(|it| it.status() == 200);
    assert_eq!(older.each_mut().map(posts), [true; 2]);

    put_in_force("GET /items audit")?;
    assert_eq!(older.each_mut().map(posts), [true; 2], "an audit cuts no container's connection");
    let mut kept = call(&web.view, to)?;
    for line in ["GET ledger/items", "POST ledger/audited"] {
        assert_eq!(kept.ask(line, &[])?.verdict(), PASSED);
    }
    let line = || mesh.proxies[1].logged().lines().find(|it| it.contains("/audited")).map(str::to_owned);
    let (line, _) = wait_for("the audit's line", MAX_WAIT, line)?;
    assert!(line.contains("\"audited_by\":\"rule ") && line.contains(&web.v4.to_string()), "{line}");
    let audited =
        || metric(&mesh.lab, "h2", &["overlay_mesh_events_total", "ledger", "audited"]).ok().filter(|it| *it > 0.0);
    assert_eq!(wait_for("the audit to be counted", MAX_WAIT, audited)?.0, 1.0);

    put_in_force("GET /items")?;
    await_verdict(&mut kept, "POST ledger/items", DENIED)?;
    let before = backend.requests();
    assert_eq!(older.each_mut().map(posts), [false; 2], "connections from before the rule cannot be checked");
    assert!(call(&stranger.view, to).is_err());
    assert_eq!(backend.requests(), before);

    put_in_force("POST /items")?;
    await_verdict(&mut kept, "POST ledger/items", PASSED)?;
    assert_eq!(kept.ask("GET ledger/items", &[])?.verdict(), DENIED);
    mesh.own_policy(&HOSTS, "")?;
    await_verdict(&mut kept, "DELETE ledger", PASSED)?;

    let mut of_host = call(h2, backend.address)?;
    assert!(posts(&mut of_host));
    put_in_force("GET /items")?;
    assert!(!posts(&mut of_host));
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn older_connections_outlast_an_audit_and_are_closed_between_requests_when_it_ends() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[remote, _], [server, local]] = &mesh.containers;
    let host = mesh.lab.host("h2")?.view();
    let vips = mesh.service("older")?;
    let backends = mesh.dual_backend(server, "older")?;
    let rule = format!("allow tcp/{} from any to service:older http POST /items", backends[0].address.port());

    let mut idle = Vec::new();
    let mut waiting = Vec::new();
    for from in [&remote.view, &local.view, host] {
        for to in vips.into_iter().chain(backends.iter().map(|backend| backend.address)) {
            idle.push(call(from, to)?);
            waiting.push(call(from, to)?);
        }
    }

    mesh.own_policy(&HOSTS, &format!("{rule} audit"))?;
    for wire in &mut idle {
        let response = wire.ask("POST older/items", &[]).with_context(|| format!("{wire:?}"))?;
        assert_eq!(response.verdict(), PASSED);
    }

    // These responses need many acknowledgements.
    let body = "x".repeat(500_000);
    for backend in &backends {
        backend.say(body.clone());
    }
    for wire in &waiting {
        wire.write("POST /items HTTP/1.1\r\nHost: older\r\nX-Do: hold\r\n\r\n")?;
    }
    let sent = (idle.len() + waiting.len()) as u64;
    let received = || backends.iter().map(Backend::requests).sum::<u64>();
    wait_for("the requests to arrive", MAX_WAIT, || (received() == sent).then_some(()))?;

    mesh.own_policy(&HOSTS, &rule)?;
    for wire in &mut idle {
        assert!(is_aborted(wire), "{wire:?} stays open");
    }

    for backend in &backends {
        backend.behave("");
    }
    for wire in &mut waiting {
        assert_eq!(wire.read().with_context(|| format!("{wire:?}"))?.body.len(), body.len());

        let written = wire.write("GET /admin HTTP/1.1\r\nHost: older\r\n\r\n");
        assert!(written.is_err() || is_aborted(wire), "{wire:?} hangs");
    }
    assert_eq!(received(), sent);
    Ok(())
}

/// Waits for the connection to be reset by either end.
fn is_aborted(wire: &mut Wire) -> bool {
    wire.0
        .fill_buf()
        .is_err_and(|error| matches!(error.kind(), ErrorKind::ConnectionReset | ErrorKind::ConnectionAborted))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_keeps_its_connections_when_a_rule_goes_or_is_about_others() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[remote, _], [server, _]] = &mesh.containers;
    let host = mesh.lab.host("h2")?.view();
    let backend = mesh.backend(server, "kept")?;
    let rule = |from: &str| format!("allow tcp/{} from {from} to service:kept http GET", backend.address.port());
    let post = |wire: &mut Wire| wire.ask("POST kept", &[]).map(|response| response.status());

    let mut direct = call(host, backend.address)?;
    for others in ["role=web", &remote.v4.to_string()] {
        mesh.own_policy(&HOSTS, &rule(others))?;
        assert_eq!(post(&mut call(host, backend.address)?).context("a new connection")?, 200);
        assert_eq!(post(&mut direct).context("an older connection")?, 200);
    }

    mesh.own_policy(&HOSTS, &format!("allow tcp from host:h2 to any\n{}", rule("any")))?;
    assert_eq!(post(&mut call(host, backend.address)?).context("under an exception")?, 200);

    mesh.own_policy(&HOSTS, &format!("{} audit", rule("any")))?;
    let mut proxied = call(host, backend.address)?;
    mesh.own_policy(&HOSTS, &rule("any"))?;
    await_verdict(&mut proxied, "POST kept", DENIED)?;
    mesh.own_policy(&HOSTS, "")?;
    await_verdict(&mut proxied, "POST kept", PASSED)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn health_checks_pass_a_rule_that_does_not_name_them() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let ([to, _], backend) = (mesh.service("checked")?, mesh.backend(server, "checked")?);
    let rule = format!("allow tcp/{} from any to service:checked http GET /items", backend.address.port());
    mesh.own_policy(&HOSTS, &rule)?;
    mesh.ctl(
        "h2",
        &format!(
            "instance add checked {} --id {} --check-http /healthz --interval 1s --rise 1",
            backend.address, backend.id
        ),
    )?;
    let checks = || backend.kept().iter().filter(|it| it.target() == "/healthz").count();
    wait_for("two checks", MAX_WAIT, || (checks() >= 2).then_some(()))?;
    wait_for("the instance to be healthy", MAX_WAIT, || check_items_only(&client.view, to).ok())?;
    assert_eq!(call(mesh.lab.host("h2")?.view(), backend.address)?.ask("GET checked/healthz", &[])?.verdict(), DENIED);
    mesh.ctl("h2", &format!("instance rm {}", backend.id)).map(drop)
}
