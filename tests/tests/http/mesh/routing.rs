//! The instance that a request reaches, and the client that it sees.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, run_in, tools, wait_for};
use overlay_tests::mesh::{HOSTS, call, is_proxied};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::sites::Helper;
use overlay_tests::tool;
use overlay_wire::service::Registration;
use std::collections::BTreeSet;

use crate::mesh::{mesh, spread};

const GRPC: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/mesh/orders.py");

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn kept_connection_is_balanced_by_request_and_instances_see_the_real_client() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, near], [far, _]] = &mesh.containers;
    let (vips, h1) = (mesh.service("spread")?, mesh.lab.host("h1")?);
    let backends = [mesh.dual_backend(near, "spread")?, mesh.dual_backend(far, "spread")?];
    let callers = [("a container", &client.view), ("the host", h1.view()), ("an instance", &near.view)];
    let seen_by_each = |view, to| {
        let (mut wire, mut seen) = (call(view, to)?, BTreeSet::new());
        for _ in 0..40 {
            let answer = wire.ask("GET spread", &["X-Forwarded-For: 198.51.100.1"])?;
            ensure!(answer.status() == 200, "{}", answer.head);
            seen.insert(["x-instance", "x-client"].map(|name| answer.header(name).to_owned()));
            assert_eq!(
                answer.echoed().head.to_lowercase(),
                "get / http/1.1\r\nhost: spread\r\nx-forwarded-for: 198.51.100.1\r\n\r\n"
            );
        }
        Ok(seen)
    };
    mesh.route("spread", "")?;
    for (family, to) in vips.into_iter().enumerate() {
        let [client, host, itself, mask] = match family {
            0 => [client.v4, h1.overlay_v4(), near.v4, [10, 42, 1, 2].into()].map(|it| it.to_string()),
            _ => [client.v6, h1.overlay_v6(), near.v6, "fd42:0:0:1::2".parse()?].map(|it| it.to_string()),
        };
        for ((name, view), addresses) in callers.iter().zip([[&client; 2], [&mask, &host], [&mask, &itself]]) {
            let wanted = [0, 1].map(|at| [backends[at][family].id.clone(), addresses[at].clone()]);
            let seen = seen_by_each(*view, to).with_context(|| format!("from {name} to {to}"))?;
            assert_eq!(seen, wanted.into(), "from {name} to {to}");
        }
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn paths_headers_and_weights_choose_the_service() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, near], [far, _]] = &mesh.containers;
    let ([to, _], _) = (mesh.service("shop")?, mesh.service("shop-next")?);
    let (stable, next) = (mesh.backend(far, "shop")?, mesh.backend(near, "shop-next")?);
    let rules = "[[rule]]\npath = '/v2'\nto = 'shop-next'\n[[rule]]\nheader.x-canary = '1'\nto = 'shop-next'";
    mesh.ctl("h1", &format!("service set shop --rules {}", mesh.write("toml", rules)?))?;
    mesh.apply("")?;
    let mut wire = call(&client.view, to)?;
    for (line, headers, backend) in [
        ("GET shop/v2/cart", &[][..], &next),
        ("GET shop/v22", &[], &stable),
        ("GET shop/a/../v2", &[], &next),
        ("GET shop", &["X-Canary: 1"], &next),
        ("GET shop", &["X-Canary: 0"], &stable),
    ] {
        let answer = wire.ask(line, headers)?;
        assert_eq!(
            (answer.header("x-instance"), answer.header("x-client")),
            (&*backend.id, &*client.v4.to_string()),
            "{line}"
        );
    }
    // The open connection follows the change. The bounds are six standard deviations from 80.
    mesh.route("shop", "to = { shop = 80, shop-next = 20 }")?;
    let answers = spread(&mut wire, "GET shop/v2", 400)?;
    assert!((32..=128).contains(&answers[&next.id]), "{answers:?}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn websockets_and_large_bodies_pass_both_proxies() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let (vips, backends) = (mesh.service("live")?, mesh.dual_backend(server, "live")?);
    mesh.route("live", "")?;
    mesh.own_policy(
        &HOSTS,
        &format!("deny tcp/{} from any to service:live http any /admin", backends[0].address.port()),
    )?;
    let text: String = (0..200_000).map(|n| format!("{n}\n")).collect();
    for to in vips {
        let mut wire = call(&client.view, to)?;
        assert_eq!(wire.open_websocket("live/admin")?.status(), 403);
        let answer =
            wire.send(format!("PUT / HTTP/1.1\r\nHost: live\r\nContent-Length: {}\r\n\r\n{text}", text.len()))?;
        assert!(answer.echoed().body == text.as_bytes(), "{}", answer.head);
        assert_eq!(wire.open_websocket("live/chat")?.status(), 101);
        assert!(wire.echoes());
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn grpc_calls_on_one_channel_are_balanced_and_keep_their_trailers() -> Result<()> {
    let Some(python) = tool(tools::grpc) else { return Ok(()) };
    let (Some(mesh), python) = (mesh(), python.display().to_string()) else { return Ok(()) };
    let [[web, other], [server, _]] = &mesh.containers;
    let ([to, _], ports) = (mesh.service("orders")?, [mesh.fresh_port(), mesh.fresh_port()]);
    let [one, two] = ports.map(|port| port.to_string());
    let servers = Helper::spawn(&server.view, &[&python, GRPC, "serve", &one, &two], mesh.fresh_file("log"))?;
    for port in ports {
        let listens = || call(&server.view, (server.v4, port).into()).ok();
        wait_for("the server to listen", MAX_WAIT, listens).with_context(|| servers.logged())?;
        mesh.register(
            "h2",
            Registration { id: format!("orders-{port}"), ..Registration::new("orders", server.v4.into(), port) },
        )?;
    }
    let ask = |client: &Container| run_in(&client.view, &[&python, GRPC, &to.to_string()]);
    mesh.route("orders", "")?;
    assert_eq!(ask(other)?, format!("{one} {two} ipv4:{}\none two\nNOT_FOUND no such order\n", other.v4));
    mesh.own_policy(
        &HOSTS,
        &format!("allow tcp/{one},{two} from role=web to service:orders http POST /Orders/Who,/Orders/Echo"),
    )?;
    let said = ask(web)?;
    assert!(said.starts_with(&format!("{one} {two} ipv4:{}\none two\nPERMISSION_DENIED", web.v4)), "{said}");
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn internal_network_uses_the_mesh_and_stays_closed_to_others() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    for host in HOSTS {
        mesh.ctl(host, "network create inner --internal")?;
    }
    let (client, server) = (mesh.attach("h1inner", "--network inner")?, mesh.attach("h2inner", "--network inner")?);
    let (vips, _backends) = (mesh.service("inner")?, mesh.dual_backend(&server, "inner")?);
    mesh.route("inner", "")?;
    for to in vips {
        let (mut wire, _) = wait_for("the hosts to know the network", MAX_WAIT, || call(&client.view, to).ok())?;
        assert!(is_proxied(&mut wire)?);
        Denial::new(&mesh.lab, &HOSTS, POLICY_DROPS).of_access(mesh.containers[0][0].view.namespace(), to)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn retries_and_faults_reach_the_proxy_for_their_paths_only() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, _], [server, _]] = &mesh.containers;
    let [address, _] = mesh.service("shaky")?;
    let backend = mesh.backend(server, "shaky")?;
    let retry = "[[rule]]\npath = '/again'\nretry = { statuses = [500], attempts = 2 }";
    let fault = "[[rule]]\npath = '/broken'\nfault.status = 418";
    mesh.lab.expect_problems(&["MESH_FAULT_INJECTED"]);
    mesh.route("shaky", &format!("{retry}\n{fault}"))?;

    let mut wire = call(&client.view, address)?;
    for (line, status, attempts) in [("GET shaky", 500, 1), ("GET shaky/again", 500, 3), ("GET shaky/broken", 418, 0)] {
        let before = backend.requests();
        assert_eq!(wire.ask(line, &["X-Do: 500"])?.status(), status, "{line}");
        assert_eq!(backend.requests() - before, attempts, "{line}");
    }
    Ok(())
}
