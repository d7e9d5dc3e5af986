//! Hosts, daemons and proxies that go away, and the policy between a proxy and its instances.

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Container, netns, wait_for};
use overlay_tests::Overlay;
use overlay_tests::sites::{Backend, Edge, HOSTS, PUBLIC, connect};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use crate::sites::own_edge;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_survives_the_host_that_defined_it_and_held_its_address() -> Result<()> {
    let Some(edge) = own_edge("sl") else { return Ok(()) };
    let (lab, _backends) = (edge.lab(), [edge.backend(0, "web")?, edge.backend(1, "web")?, edge.backend(2, "web")?]);
    let announcer = || lab.status("h3").ok()?.edge.into_iter().find_map(|it| it.announcer);
    let (lost, _) = wait_for("the address to be announced", MAX_WAIT, announcer)?;
    lab.ctl_ok(&lost, &["site", "add", "web.test", "--to", "web"])?;
    edge.apply("")?;
    let get =
        || edge.curl(PUBLIC, &["--connect-timeout", "1", "http://web.test/"]).ok().filter(|it| it.status() == 200);
    wait_for("the site", MAX_WAIT, get)?;
    lab.cut(&lost)?;
    edge.lan.isolate(&lost)?;
    wait_for("the other proxy to serve it", MAX_WAIT, get)?;
    assert!((0..10).all(|_| get().is_some()));

    // The other one starts afresh while the first is still away.
    let (other, at) = if lost == "h1" { ("h2", 1) } else { ("h1", 0) };
    edge.proxies[at].replace_or_end(libc::SIGKILL)?;
    assert!(edge.await_problem(other, "PROXY_DOWN")?.contains("edge does not run"));
    lab.kill_daemon(other)?;
    lab.start_daemon(other)?;
    lab.start_proxy(other, &[])?;
    wait_for("the site after a restart", MAX_WAIT, get)?;
    lab.heal(&lost)?;
    edge.lan.rejoin(&lost)?;
    lab.wait_ready(MAX_WAIT * 2)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn public_address_leaves_a_killed_proxy_at_once_and_stays_with_a_replaced_one() -> Result<()> {
    const TARGET: Duration = Duration::from_secs(2);
    const CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

    let Some(edge) = own_edge("sk") else { return Ok(()) };
    let lab = edge.lab();
    let public = SocketAddr::new(PUBLIC.parse()?, 80);
    let accepts =
        || netns::within(edge.outside.namespace(), || Ok(TcpStream::connect_timeout(&public, CONNECT_TIMEOUT)?)).ok();
    let announcer = || lab.status("h3").ok()?.edge.into_iter().find(|address| !address.standbys.is_empty())?.announcer;
    let (first, _) = wait_for("an announcer and a standby", MAX_WAIT, announcer)?;
    let proxy = &edge.proxies[lab.host(&first)?.index()];

    proxy.replace_or_end(libc::SIGHUP)?;
    lab.take_over(&first)?;
    proxy.replace_or_end(libc::SIGHUP)?;
    edge.apply("")?;
    wait_for("the address to answer", MAX_WAIT, accepts)?;
    assert_eq!(wait_for("the announcer", MAX_WAIT, announcer)?.0, first);

    let killed = Instant::now();
    proxy.replace_or_end(libc::SIGKILL)?;
    wait_for("the standby to answer", MAX_WAIT, accepts)?;
    let took = killed.elapsed();
    println!("the public address has moved after {took:.2?}");
    timing::within("the move of the public address", TARGET, took);

    lab.start_proxy(&first, &[]).map(drop)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxy_has_no_rights_outlives_its_daemon_and_ends_when_it_is_removed() -> Result<()> {
    let Some(edge) = own_edge("sd") else { return Ok(()) };
    let (lab, _backend) = (edge.lab(), edge.backend(2, "web")?);
    edge.site("web.test", "to = 'web'\ntimeout = '2s'")?;
    let status = std::fs::read_to_string(format!("/proc/{}/status", edge.proxies[0].pids()[0]))?;
    assert!(status.contains("CapPrm:\t0000000000000000") && status.contains("NoNewPrivs:\t1"), "{status}");
    let mut socket = edge.connect()?;
    assert_eq!(socket.open_websocket("web.test")?.status(), 101);
    lab.take_over("h1")?;
    assert!(socket.echoes() && edge.ask("GET web.test", &[])?.status() == 200);

    lab.kill_daemon("h1")?;
    edge.await_verdict("GET web.test", (503, "daemon_away"))?;
    // From the disk it knows its sites, and no instance.
    edge.proxies[0].replace_or_end(libc::SIGKILL)?;
    lab.spawn_proxy("h1", edge.proxies[0].view.clone(), &[])?;
    assert_eq!(edge.ask("GET web.test", &[])?.verdict(), (503, "daemon_away"));
    assert_eq!(edge.ask("GET other.test", &[])?.verdict(), (404, "no_site"));
    lab.start_daemon("h1")?;
    edge.await_verdict("GET web.test", (200, ""))?;

    edge.ctl("proxy set edge --hosts h2")?;
    wait_for("the proxy to end", MAX_WAIT, || edge.proxies[0].pids().is_empty().then_some(()))?;
    assert!(!lab.host("h1")?.path("/run/overlay/proxy-wanted").exists());
    assert_eq!(connect(&edge.outside, HOSTS[1], 80)?.ask("GET web.test", &[])?.status(), 200);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn proxy_reaches_only_its_instances_in_another_network_and_a_rule_can_stop_it() -> Result<()> {
    let Some(edge) = own_edge("sn") else { return Ok(()) };
    let lab = edge.lab();
    for (host, name) in [("h1", "near"), ("h3", "far")] {
        lab.ctl_ok(host, &["network", "create", "back"])?;
        let view = lab.add_namespace(name)?;
        lab.ctl_ok(host, &["endpoint", "add", name, "--netns", view.namespace(), "--network", "back"])?;
        let Container { v4, .. } = lab.container(name)?;
        let [served, other] =
            [80, 81].map(|port| Backend::start(view.namespace(), (v4, port).into(), name.to_owned()).unwrap());
        edge.register(lab.host(host)?.index(), name, name, served.address)?;
        edge.site(&format!("{name}.test"), &format!("to = '{name}'"))?;
        edge.await_verdict(&format!("GET {name}.test"), (200, ""))?;
        let from_proxy = |port: u16| {
            let argv = ["curl", "-sf", "--noproxy", "*", "--max-time", "2", &format!("http://{v4}:{port}/")];
            overlay_netns_harness::run_in(&edge.proxies[0].view, &argv).is_ok()
        };
        assert!(!from_proxy(81) && other.requests() == 0, "{name}");
        let mut socket = edge.connect()?;
        assert_eq!(socket.open_websocket(&format!("{name}.test"))?.status(), 101);
        edge.site(&format!("{name}.test"), "redirect.path = '/'")?;
        assert!(socket.echoes() && from_proxy(80), "a change of the site closes the way to {name}");
        edge.site(&format!("{name}.test"), &format!("to = '{name}'"))?;
        for on in ["h1", "h2", "h3"] {
            let traced = lab.ctl_ok(on, &["trace", "192.0.2.100", &format!("http://{name}.test/")])?;
            assert!(
                traced.contains("instance") && traced.contains("not known") == (on == "h3" && host == "h1"),
                "{traced}"
            );
        }
        let rules = edge.write("rules", &format!("default members\nreject tcp from any to service:{name}"))?;
        lab.ctl_ok(host, &["policy", "apply", "--local", &rules])?;
        let is_stopped = || edge.ask(&format!("GET {name}.test"), &[]).ok().filter(|it| it.status() >= 502);
        wait_for("the rule to stop the proxy", MAX_WAIT, is_stopped)?;
        edge.ctl(&format!("site rm {name}.test"))?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn streams_of_relays_pass_the_proxy_at_port_443() -> Result<()> {
    let Some(mut edge) = own_edge("sr") else { return Ok(()) };
    let handshake = |edge: &Edge| {
        let argv = ["openssl", "s_client", "-connect", "192.0.2.65:443", "-servername", "stream.overlay.internal"];
        overlay_netns_harness::run_in(&edge.outside, &argv).ok()
    };
    assert_eq!(handshake(&edge), None);
    let Overlay { cluster, lab, .. } = &mut edge.overlay;
    cluster.extra.insert("h1".to_owned(), "[relay]\nlisten = '[::]:8443'\npublic_port = 443\n".to_owned());
    cluster.write_config(lab, lab.host("h1")?)?;
    lab.kill_daemon("h1")?;
    lab.start_daemon("h1")?;
    let (said, _) = wait_for("the daemon's certificate", MAX_WAIT, || handshake(&edge))?;
    assert!(said.contains("BEGIN CERTIFICATE"), "{said}");
    Ok(())
}
