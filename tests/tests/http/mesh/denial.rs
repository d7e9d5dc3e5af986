//! Clients that the policy denies, and programs that try to pass for another client.

use anyhow::{Context as _, Result};
use overlay_control::api::call;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, wait_for};
use overlay_tests::mesh::{HOSTS, call};
use overlay_tests::refusal::Denial;
use overlay_tests::sites::Backend;
use overlay_wire::mesh::{MeshSide, PROXY_PORT};
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use crate::mesh::{PASSED, mesh, spread};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn client_that_either_host_denies_is_refused_and_ejects_nothing() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, neighbour], [server, _]] = &mesh.containers;
    let vips = mesh.service("guarded")?;
    let backends = [mesh.dual_backend(server, "guarded")?, mesh.dual_backend(server, "guarded")?];
    let received = || backends.iter().flatten().map(Backend::requests).sum::<u64>();
    mesh.route("guarded", "")?;
    for (host, action) in [("h1", "reject"), ("h2", "reject"), ("h1", "deny"), ("h2", "deny")] {
        let mut kept = call(&client.view, vips[0])?;
        assert_eq!(kept.ask("GET guarded", &[])?.verdict(), PASSED);
        mesh.own_policy(&[host], &format!("{action} tcp from role=web to service:guarded"))?;
        let before = received();
        if action == "reject" {
            for _ in 0..8 {
                assert!(
                    !kept.ask("GET guarded", &[]).is_ok_and(|it| it.status() == 200),
                    "{host} lets a kept connection pass"
                );
            }
        }
        for to in vips {
            // The proxy may accept a connection that follows an admitted one closely, but no request gets through.
            let denial = Denial::new(&mesh.lab, &HOSTS, &["policy_deny", "policy_reject"]);
            wait_for("the refusal", MAX_WAIT, || denial.of_access(client.view.namespace(), to).ok())
                .with_context(|| format!("{action} on {host}, to {to}"))?;
        }
        assert_eq!(received(), before, "{action} on {host}");
        for to in vips {
            assert_eq!(spread(&mut call(&neighbour.view, to)?, "GET guarded", 30)?.len(), 2, "{action} on {host}");
        }
        mesh.own_policy(&[host], "")?;
        let is_back = || call(&client.view, vips[0]).ok()?.ask("GET guarded", &[]).ok().filter(|it| it.status() == 200);
        wait_for("the client to be served again", MAX_WAIT, is_back)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn route_does_not_lead_a_client_to_a_canary_that_denies_it() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let [[client, neighbour], [server, stable]] = &mesh.containers;
    for (host, name) in [("h1", "one"), ("h2", "two")] {
        let (next, [to, _]) = (format!("{name}-next"), mesh.service(name)?);
        mesh.service(&next)?;
        let (_stable, canaries) =
            (mesh.backend(stable, name)?, [mesh.backend(server, &next)?, mesh.backend(server, &next)?]);
        mesh.route(name, &format!("[[rule]]\npath = '/next'\nto = '{next}'"))?;
        // The neighbour's idle connections must not serve the client.
        let mut others = call(&neighbour.view, to)?;
        spread(&mut others, "GET any/next", 10)?;
        mesh.own_policy(&[host], &format!("reject tcp from role=web to service:{next}"))?;
        let mut wire = call(&client.view, to)?;
        for _ in 0..12 {
            assert!(matches!(wire.ask("GET any/next", &[])?.status(), 502 | 503), "on {host}");
        }
        assert_eq!(canaries.iter().map(Backend::requests).sum::<u64>(), 10);
        assert_eq!(wire.ask("GET any", &[])?.verdict(), PASSED);
        assert_eq!(spread(&mut others, "GET any/next", 30)?.len(), 2, "on {host}");
        assert_eq!(spread(&mut call(&neighbour.view, to)?, "GET any/next", 30)?.len(), 2, "on {host}");
    }
    Ok(())
}

/// The tickets from which a proxy has connections.
fn tickets(proxy: &View) -> Result<BTreeSet<IpAddr>> {
    let listed = run_in(proxy, &["ss", "-Htn", "state", "established", "sport", "=", &format!(":{PROXY_PORT}")])?;
    let peers = listed.lines().filter_map(|line| line.split_whitespace().last()?.parse::<SocketAddr>().ok());
    Ok(peers.map(|peer| peer.ip().to_canonical()).collect())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn compromised_proxy_acts_only_for_a_client_towards_what_that_has_called() -> Result<()> {
    let Some(mesh) = mesh() else { return Ok(()) };
    let ([[_, thief], [server, far_thief]], proxy) = (&mesh.containers, &mesh.proxies[0].view);
    let (vips, _) = (mesh.service("called")?, mesh.service("uncalled")?);
    let (called, uncalled) = (mesh.dual_backend(server, "called")?, mesh.dual_backend(server, "uncalled")?);
    mesh.apply("[service.called]\n[service.uncalled]")?;
    let numbers = mesh.lab.control("h1")?.call(call::mesh::Tables)?.numbers;
    let (client, denial) = (mesh.attach("h1victim", "")?, Denial::new(&mesh.lab, &HOSTS, &["no_ticket"]));
    let mut opened = Vec::new();
    for (family, address) in [IpAddr::from(client.v4), client.v6.into()].into_iter().enumerate() {
        let (before, mut wire) = (tickets(proxy)?, call(&client.view, vips[family])?);
        assert_eq!(wire.ask("GET called", &[])?.verdict(), PASSED);
        let ticket = *tickets(proxy)?.difference(&before).next().context("the proxy has no new connection")?;
        let granted = SocketAddr::new(ticket, numbers[&called[family].address]);
        let mut stolen = call(proxy, granted)?;
        assert_eq!(stolen.ask("GET called", &[])?.header("x-client"), address.to_string());

        let other = &uncalled[family];
        for (from, to) in [
            (proxy, (ticket, numbers[&other.address]).into()),
            (proxy, (ticket, other.address.port()).into()),
            (proxy, (MeshSide::Client.ticket(ticket, 7), granted.port()).into()),
            (proxy, (MeshSide::Server.ticket(ticket, 7), other.address.port()).into()),
            (&thief.view, granted),
            (&far_thief.view, granted),
            (mesh.lab.host("h1")?.view(), granted),
        ] {
            denial.of_access(from.namespace(), to)?;
        }
        assert_eq!(other.requests(), 0);
        let own = call(proxy, other.address)?.ask("GET uncalled", &[])?.header("x-client").parse()?;
        assert_ne!(own, address);
        let direct = call(&thief.view, SocketAddr::new(own, PROXY_PORT)).and_then(|mut it| it.ask("GET called", &[]));
        assert!(!direct.as_ref().is_ok_and(|it| it.status() == 200), "{direct:?}");
        opened.push((wire, stolen, granted));
    }

    mesh.ctl("h1", "endpoint rm h1victim")?;
    let ask = |address| mesh.lab.control("h1").ok()?.call(call::mesh_proxy::Ticket { address }).ok();
    for ((_, stolen, granted), backend) in opened.iter_mut().zip(&called) {
        wait_for("the ticket to end", MAX_WAIT, || ask(granted.ip()).filter(Option::is_none))?;
        denial.of_access(proxy.namespace(), *granted)?;
        assert!(stolen.ask("GET called", &[]).is_err());
        assert_eq!(backend.requests(), 2);
    }
    Ok(())
}
