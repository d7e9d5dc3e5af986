//! Proxies and daemons that start, are replaced or die, and a client that takes too much.

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, wait_for};
use overlay_tests::mesh::{Clients, HOSTS, Mesh, call, is_proxied};
use overlay_tests::refusal::Denial;
use overlay_tests::sites::{Wire, await_problem, metric};
use overlay_tests::{Certified, allocated_kib, can_make_namespaces, lab_name};
use std::time::{Duration, Instant};

use crate::mesh::{DENIED, PASSED, check_items_only, own_mesh};
use crate::sites::advice;

/// How long new connections wait for a proxy that was just asked for: the daemon's `START_TIME`.
const START_TIME: Duration = Duration::from_secs(10);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn first_start_take_overs_and_upgrades_lose_no_request() -> Result<()> {
    if !can_make_namespaces("mesh") {
        return Ok(());
    }
    let cluster = Certified::standby(&lab_name("mu"), Binaries::for_tests()?, 2)?;
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    let mut mesh = Mesh::on(cluster.lab)?;
    let [[client, early], [server, _]] = mesh.containers.clone();
    let (vips, backends) = (mesh.service("api")?, mesh.dual_backend(&server, "api")?);
    let (clients, began) = (Clients::start(&early.view, &vips)?, Instant::now());
    mesh.ctl("h1", "service set api --http")?;
    mesh.start_proxies()?;
    if timing::in_time("the start of the proxies", START_TIME, began.elapsed()) {
        clients.check("the start of the proxies")?;
    }
    drop(clients);

    // The rule cuts the connections that the proxy keeps for the first client, so another one goes on.
    mesh.cluster_policy(&format!(
        "allow tcp/{} from role=web to service:api http POST /items\n",
        backends[0].address.port()
    ))?;
    let mut kept = call(&client.view, vips[0])?;
    let clients = Clients::start(&client.view, &[vips[0], vips[1], backends[0].address])?;
    for host in HOSTS {
        assert_eq!(kept.ask("POST api/items", &[])?.verdict(), PASSED);
        mesh.lab.take_over(host)?;
        clients.check(&format!("the take-over of {host}"))?;
        assert_eq!(kept.ask("DELETE api/items", &[])?.verdict(), DENIED);
    }
    drop(kept);
    for (host, proxy) in HOSTS.iter().zip(&mesh.proxies) {
        proxy.replace_or_end(libc::SIGHUP)?;
        clients.check(&format!("the upgrade of the proxy of {host}"))?;
        assert_eq!(call(&client.view, vips[0])?.ask("DELETE api/items", &[])?.verdict(), DENIED);
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn greedy_client_leaves_room_for_another_and_a_dead_proxy_means_refusal() -> Result<()> {
    const MOST: usize = 32;
    let Some(mut mesh) = own_mesh("md", "wireguard") else { return Ok(()) };
    mesh.lab.expect_problems(&["MESH_UNSERVED"]);
    mesh.start_proxies()?;
    let [[client, greedy], [server, _]] = &mesh.containers;
    let ([routed, _], [checked, _], [plain, _]) =
        (mesh.service("routed")?, mesh.service("checked")?, mesh.service("plain")?);
    let backends = [mesh.backend(server, "routed")?, mesh.backend(server, "checked")?, mesh.backend(server, "plain")?];
    mesh.own_policy(
        &HOSTS,
        &format!("allow tcp/{} from any to service:checked http GET /items", backends[1].address.port()),
    )?;
    mesh.ctl("h1", &format!("mesh set --set max_client_connections={MOST}"))?;
    mesh.route("routed", "")?;
    for (at, to) in [routed, checked].into_iter().enumerate() {
        let pid = mesh.proxies[at].pids()[0];
        let before = allocated_kib(pid).unwrap();
        let open = || {
            let mut wire = call(&greedy.view, to)?;
            wire.write("GET /items HTTP/1.1\r\nHost: a\r\nX-Do: endless\r\n\r\n")?;
            anyhow::ensure!(wire.head()?.status() == 200);
            Ok(wire)
        };
        let deaf: Vec<Wire> = (0..MOST + 4).filter_map(|_| open().ok()).collect();
        assert_eq!(deaf.len(), MOST);
        assert!(is_proxied(&mut call(&client.view, to)?)?);
        assert!(await_problem(&mesh.lab, HOSTS[at], "MESH_UNSERVED")?.contains(&format!("may have {MOST}")));
        assert!(allocated_kib(pid).unwrap() < before + 32 * 1024, "from {before} to {:?} KiB", allocated_kib(pid));
        drop(deaf);
        wait_for("the client to be served again", MAX_WAIT, || is_proxied(&mut call(&greedy.view, to).ok()?).ok())?;
    }

    let changed = advice::follow(&mesh.lab, "h2", "MESH_UNSERVED", &[("=N", "=1000")])?;
    assert!(matches!(&changed[..], [only] if only.ends_with(".max_client_connections=1000")), "{changed:?}");

    mesh.proxies.iter().try_for_each(|proxy| proxy.replace_or_end(libc::SIGKILL))?;
    let received = || [&backends[0], &backends[1]].map(|it| it.requests());
    let (before, is_served) =
        (received(), |to| call(&client.view, to).and_then(|mut it| it.ask("GET a/items", &[])).is_ok());
    assert!(!is_served(routed) && !is_served(checked), "before the daemons have noticed");
    for (host, to) in HOSTS.into_iter().zip([routed, checked]) {
        await_problem(&mesh.lab, host, "MESH_DOWN")?;
        assert!(!Denial::new(&mesh.lab, &[host], &["mesh_down"]).of(|| Ok(is_served(to)))?);
        assert_eq!(metric(&mesh.lab, host, &["overlay_mesh_up"])?, 0.0);
    }
    assert!(call(mesh.lab.host("h2")?.view(), backends[1].address).is_err());
    assert!(is_served(plain) && received() == before);

    HOSTS.iter().try_for_each(|host| mesh.lab.start_mesh_proxy(host).map(drop))?;
    assert_eq!(metric(&mesh.lab, "h1", &["overlay_mesh_up"])?, 1.0);
    wait_for("the services to be back", MAX_WAIT, || (is_served(routed) && is_served(checked)).then_some(()))?;
    check_items_only(&client.view, checked).map(drop)
}
