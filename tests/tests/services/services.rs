//! Services: one address that always leads to a healthy instance, from everywhere, over faults of everybody.

use overlay_netns_harness::load::{self, Amount, Content};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, HostSpec, netns, run_in, wait_for};
use overlay_tests::refusal::{Attempt, Denial, Fate, POLICY_DROPS};
use overlay_tests::services::{FRONT, Named, PORT, address, ask, register, service, usable};
use overlay_tests::{Conversation, Echo, Overlay, RESTART_TIME, SharedLab, can_make_namespaces, lab_name, udp_socket};
use socket2::{Domain, Socket, Type};
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "services",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 2, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

/// The addresses of a service, once a host has heard of it with so many instances: IPv4 first.
fn vips(overlay: &Overlay, host: &str, name: &str, healthy: usize) -> [IpAddr; 2] {
    let (vips, _) = wait_for(&format!("{name} on {host}"), MAX_WAIT, || {
        let service = service(&overlay.lab, host, name).ok()?;
        let all: Vec<IpAddr> = service["vips"].as_array()?.iter().filter_map(|ip| ip.as_str()?.parse().ok()).collect();
        (usable(&service) == healthy).then_some(())?;
        Some([*all.iter().find(|ip| ip.is_ipv4())?, *all.iter().find(|ip| ip.is_ipv6())?])
    })
    .unwrap();
    // The route to the first service comes a moment after its address.
    let view = overlay.lab.host(host).unwrap().view();
    for vip in vips {
        let route = || run_in(view, &["ip", "route", "get", &vip.to_string()]).ok();
        wait_for(&format!("a route to {vip}"), MAX_WAIT, || route().filter(|route| route.contains("dev overlay0")))
            .unwrap();
    }
    vips
}

/// Talks until the connection is ended, and returns how long that took. Silence does not count as an end.
fn talk_until_reset(talk: &mut Conversation) -> Duration {
    let (error, took) = wait_for("the reset", MAX_WAIT, || talk.exchange(MAX_WAIT).err()).unwrap();
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    assert!(matches!(kind, Some(ErrorKind::ConnectionReset | ErrorKind::BrokenPipe)), "{error:#}");
    took
}

fn add(overlay: &Overlay, host: &str, words: &[&str]) {
    overlay.lab.ctl_ok(host, &[&["instance", "add"], words].concat()).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn address_is_reached_in_both_families_from_neighbours_hosts_and_the_instance_itself() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let here = overlay.container("h1c1");
    let _server = Named::start(here).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "add", "near", "-p", "80:8080"]).unwrap();
    add(&overlay, "h1", &["near", &here.v4.to_string(), "--id", "near4"]);
    add(&overlay, "h1", &["near", &here.v6.to_string(), "--id", "near6"]);
    for (from, host) in [("h1c1", "h1"), ("h1c2", "h1"), ("h2c1", "h2"), ("h1", "h1"), ("h2", "h2")] {
        let view: View = if from.len() > 2 {
            overlay.container(from).view.clone()
        } else {
            overlay.lab.host(from).unwrap().view().clone()
        };
        for vip in vips(&overlay, host, "near", 2) {
            let met = ask(view.namespace(), SocketAddr::new(vip, FRONT), 20).unwrap();
            assert!(met.errors.is_empty() && met.answers["h1c1"] == 20, "{from} to {vip}: {met:?}");
            let echo = overlay_netns_harness::ping(&view, "-c 1 -W 30", &vip.to_string()).unwrap();
            assert!(echo.is_lossless(), "{from}: {vip} does not answer a ping");
        }
    }
    // The control: another port of the same address is closed, and says so.
    let [v4, _] = vips(&overlay, "h2", "near", 2);
    let client = overlay.container("h2c1").view.namespace();
    let tried = netns::within(client, || Ok(load::connect(SocketAddr::new(v4, 81), MAX_WAIT))).unwrap();
    let error = tried.unwrap_err();
    let kind = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
    assert_eq!(kind, Some(ErrorKind::ConnectionRefused), "{error:#}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn path_to_a_service_is_told_through_to_the_instance() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    overlay.lab.ctl_ok("h1", &["service", "add", "told", "-p", "80:8080"]).unwrap();
    add(&overlay, "h2", &["told", &overlay.container("h2c1").v4.to_string()]);
    let [v4, _] = vips(&overlay, "h1", "told", 1);
    let from = overlay.container("h1c1").v4.to_string();
    let trace = |to: &str, words: &[&str]| {
        let output = overlay.lab.ctl("h1", &[&["trace", &from, to, "--json"], words].concat()).unwrap();
        let told: serde_json::Value = serde_json::from_slice(&output.stdout).unwrap();
        let steps: Vec<(String, String)> = told["steps"]
            .as_array()
            .unwrap()
            .iter()
            .map(|step| (step["step"].as_str().unwrap().to_owned(), step["text"].as_str().unwrap().to_owned()))
            .collect();
        (output.status.code().unwrap(), steps)
    };
    for to in ["told", &v4.to_string()] {
        let (code, steps) = trace(to, &["--port", "80"]);
        assert_eq!((code, steps[0].0.as_str()), (0, "service"), "{steps:?}");
        assert!(steps[0].1.contains("h2/told at") && steps.last().unwrap().1.contains("container"), "{steps:?}");
    }
    let (code, steps) = trace("told", &["--port", "81"]);
    assert!(code == 21 && steps.len() == 1 && steps[0].1.contains("tcp/80 of told"), "{code} {steps:?}");
    assert_eq!(trace("told", &["-p", "icmp"]).0, 0);
    overlay.lab.ctl_ok("h2", &["instance", "drain", "told"]).unwrap();
    wait_for("the end of new connections", MAX_WAIT, || (trace("told", &["--port", "80"]).0 == 21).then_some(()))
        .unwrap();
    overlay.lab.ctl_ok("h2", &["instance", "rm", "told"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn datagrams_and_large_streams_pass_whole() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (client, there) = (overlay.container("h1c1"), overlay.container("h2c2"));
    let server = load::Server::start(there.view.namespace(), SocketAddr::new(there.v4.into(), 9100)).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "add", "bulk", "-p", "80:9100,53:9101/udp"]).unwrap();
    add(&overlay, "h2", &["bulk", &there.v4.to_string()]);
    let [vip, _] = vips(&overlay, "h1", "bulk", 1);
    let amount = Amount::Bytes(64 << 20);
    let sent = load::send(client.view.namespace(), SocketAddr::new(vip, 80), amount, Content::Verified).unwrap();
    assert_eq!(sent.bytes, 64 << 20);
    drop(server);

    let far = udp_socket(there.view.namespace(), SocketAddr::new(there.v4.into(), 9101)).unwrap();
    let near = udp_socket(client.view.namespace(), SocketAddr::new(client.v4.into(), 0)).unwrap();
    far.set_read_timeout(Some(MAX_WAIT)).unwrap();
    near.set_read_timeout(Some(MAX_WAIT)).unwrap();
    // The larger ones travel in fragments.
    for size in [1, 1200, 4000] {
        let words = vec![size as u8; size];
        near.send_to(&words, SocketAddr::new(vip, 53)).unwrap();
        let mut buffer = [0; 8192];
        let (length, from) = far.recv_from(&mut buffer).unwrap();
        assert_eq!((length, from.ip()), (size, IpAddr::V4(client.v4)));
        far.send_to(&buffer[..length], from).unwrap();
        let (length, from) = near.recv_from(&mut buffer).unwrap();
        assert_eq!((&buffer[..length], from), (&words[..], SocketAddr::new(vip, 53)));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_to_an_instance_that_is_taken_away_is_reset_at_once() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (client, there) = (overlay.container("h1c2"), overlay.container("h2c1"));
    let echo = Echo::start(there.view.namespace(), SocketAddr::new(there.v4.into(), 9200)).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "add", "brief", "-p", "80:9200", "--drain", "5s"]).unwrap();
    add(&overlay, "h2", &["brief", &there.v4.to_string()]);
    let [vip, _] = vips(&overlay, "h1", "brief", 1);
    let to = SocketAddr::new(vip, 80);
    let mut talk = Conversation::open(client.view.namespace(), to, MAX_WAIT).unwrap();
    talk.exchange(MAX_WAIT).unwrap();
    // Draining lets it go on for its time, and takes nothing new.
    let began = Instant::now();
    overlay.lab.ctl_ok("h2", &["instance", "drain", "brief"]).unwrap();
    let exchanged = talk.exchange(MAX_WAIT);
    if timing::in_time("an exchange during the drain", Duration::from_secs(5), began.elapsed()) {
        exchanged.unwrap();
        timing::within("the end of the drain", Duration::from_secs(10), talk_until_reset(&mut talk));
    }
    vips(&overlay, "h1", "brief", 0);
    let denial = Denial::new(&overlay.lab, &["h1"], &["no_backend"]);
    denial.of_access(client.view.namespace(), to).expect("a service without instances takes no connections");
    overlay.lab.ctl_ok("h2", &["instance", "drain", "brief", "--undo"]).unwrap();
    vips(&overlay, "h1", "brief", 1);
    let mut talk = Conversation::open(client.view.namespace(), to, MAX_WAIT).unwrap();
    talk.exchange(MAX_WAIT).unwrap();
    overlay.lab.ctl_ok("h2", &["instance", "rm", "brief"]).unwrap();
    timing::within("the reset", Duration::from_secs(2), talk_until_reset(&mut talk));
    drop(echo);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn definition_from_another_host_replaces_the_first_without_a_conflict() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    overlay.lab.ctl_ok("h1", &["service", "add", "torn", "-p", "80"]).unwrap();
    vips(&overlay, "h2", "torn", 0);
    overlay.lab.ctl_ok("h2", &["service", "add", "torn", "-p", "81"]).unwrap();
    for host in ["h1", "h2"] {
        wait_for("the newer definition to count", MAX_WAIT, || {
            let service = service(&overlay.lab, host, "torn").ok()?;
            let by = service["defined_by"]["host"].as_str()?.to_owned();
            (service["ports"][0]["port"] == 81 && by == "h2").then_some(())
        })
        .unwrap();
        assert!(!overlay.lab.ctl_ok(host, &["service", "conflicts"]).unwrap().contains("torn"));
    }
    overlay.lab.ctl_ok("h1", &["service", "rm", "torn"]).unwrap();
    wait_for("it to be gone everywhere", MAX_WAIT, || {
        let gone = |host| !overlay.lab.ctl_ok(host, &["service", "list"]).unwrap().contains("torn");
        (gone("h1") && gone("h2")).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_waits_while_the_host_of_the_only_instance_restarts() {
    if !can_make_namespaces("restart") {
        return;
    }
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), HostSpec::numbered(2));
    let overlay = Overlay::start(&lab_name("lone"), binaries, &hosts, 1, "wireguard", |_| {}).unwrap();
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let _server = Named::start(overlay.container("h2c1")).unwrap();
    lab.ctl_ok("h1", &["service", "add", "lone", "-p", "80:8080"]).unwrap();
    add(&overlay, "h2", &["lone", &overlay.container("h2c1").v4.to_string()]);
    let front = SocketAddr::new(vips(&overlay, "h1", "lone", 1)[0], FRONT);
    let stopped = Instant::now();
    lab.stop_daemon("h2").unwrap();
    vips(&overlay, "h1", "lone", 0);
    let open = || Ok(Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None)?);
    let client = netns::within(overlay.container("h1c1").view.namespace(), open).unwrap();
    assert_eq!(client.connect(&front.into()).unwrap_err().raw_os_error(), Some(libc::EINPROGRESS));
    lab.start_daemon("h2").unwrap();
    vips(&overlay, "h1", "lone", 1);
    if timing::in_time("the restart", RESTART_TIME, stopped.elapsed()) {
        let outcome = || client.take_error().unwrap().map(Err).or_else(|| client.peer_addr().ok().map(Ok));
        wait_for("the connection", MAX_WAIT, outcome).unwrap().0.unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ninth_port_of_a_service_without_a_definition_is_reported_until_it_is_gone() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let is_reported = || Some(overlay.status("h2").ok()?.fallbacks.iter().any(|it| it.code == "PORTS_LEFT_OUT"));
    let ids: Vec<String> = (1..=9).map(|n| format!("spread{n}")).collect();
    for (port, id) in (9001..).zip(&ids) {
        add(&overlay, "h1", &["spread", &format!("{}:{port}", overlay.container("h1c1").v4), "--id", id]);
    }
    wait_for("the report", MAX_WAIT, || is_reported()?.then_some(())).unwrap();
    let remove = |id: &String| drop(overlay.lab.ctl_ok("h1", &["instance", "rm", id]).unwrap());
    remove(&ids[0]);
    wait_for("the report to end", MAX_WAIT, || (!is_reported()?).then_some(())).unwrap();
    ids[1..].iter().for_each(remove);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn requests_that_cannot_be_are_refused_with_the_field_and_change_nothing() {
    let Some(overlay) = overlay() else { return };
    for (words, says) in [
        (&["instance", "add", "Shop", "10.42.1.9:80"][..], "service:"),
        (&["instance", "add", "shop", "10.42.2.9:80"], "outside this host's prefixes"),
        (&["instance", "add", "shop", "10.42.1.9:80", "--check-tcp", "-", "--interval", "0s"], "interval:"),
        (&["instance", "rm", "nobody"], "there is no instance"),
        (&["check", "pass", "nobody"], "there is no check"),
        (&["service", "add", "shop", "-p", "80", "--vip", "10.42.1.9"], "outside services.cidr"),
        (&["service", "rm", "shop"], "there is no defined service"),
    ] {
        let output = overlay.lab.ctl("h1", words).unwrap();
        let told = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && told.contains(says), "{words:?}: {told}");
    }
    assert!(!overlay.lab.ctl_ok("h1", &["service", "list"]).unwrap().to_lowercase().contains("shop"));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connections_and_registrations_outlive_a_killed_daemon() {
    if !can_make_namespaces("connections_and_registrations_outlive_a_killed_daemon") {
        return;
    }
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), HostSpec::numbered(2));
    let overlay = Overlay::start(&lab_name("svclive"), binaries, &hosts, 1, "wireguard", |_| {}).unwrap();
    let _logs = overlay.lab.logs_on_failure();
    let (client, there) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let echo = Echo::start(there.view.namespace(), SocketAddr::new(there.v4.into(), PORT)).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "add", "web", "-p", "80:8080"]).unwrap();
    register(&overlay.lab, "h2", there).unwrap();
    let to = address(&overlay.lab, "h1", "web", 1).unwrap();
    vips(&overlay, "h1", "web", 1);
    let mut talk = Conversation::open(client.view.namespace(), to, MAX_WAIT).unwrap();
    talk.exchange(MAX_WAIT).unwrap();
    for host in ["h1", "h2"] {
        // It is on disk within seconds.
        let file = overlay.lab.host("h1").unwrap().path("/var/lib/overlay/service-flows.json");
        let port = to.to_string();
        wait_for("the connection to be kept", MAX_WAIT, || {
            std::fs::read_to_string(&file).is_ok_and(|text| text.contains(&port)).then_some(())
        })
        .unwrap();
        overlay.lab.kill_daemon(host).unwrap();
        let began = Instant::now();
        overlay.lab.spawn_daemon(host).unwrap();
        // Timed by fresh packets: the kernel repeats those of a connection at growing intervals.
        wait_for("packets to pass", MAX_WAIT, || overlay.reaches("h1c1", there.v4.into()).then_some(())).unwrap();
        timing::within(&format!("packets after a kill of {host}"), Duration::from_secs(3), began.elapsed());
        talk.exchange(MAX_WAIT).expect("the connection goes on");
        let again = address(&overlay.lab, "h1", "web", 1).unwrap();
        assert_eq!(again, to, "{host}: the address moved");
    }
    drop(echo);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_about_a_service_lets_its_clients_in_and_nobody_else() {
    if !can_make_namespaces("rule_about_a_service_lets_its_clients_in_and_nobody_else") {
        return;
    }
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), HostSpec::numbered(2));
    let start = Overlay::start(&lab_name("svcrule"), binaries, &hosts, 2, "wireguard", |cluster| {
        cluster.policy = "deny".to_owned();
        cluster.rules = vec!["allow tcp/8080 from 10.42.1.4 to service:web".to_owned()];
    });
    let overlay = start.unwrap();
    let _logs = overlay.lab.logs_on_failure();
    let there = overlay.container("h2c1");
    let _servers = [Named::start(there).unwrap(), Named::start(overlay.container("h2c2")).unwrap()];
    overlay.lab.ctl_ok("h1", &["service", "add", "web", "-p", "80:8080"]).unwrap();
    overlay.lab.ctl_ok("h2", &["instance", "add", "web", &there.v4.to_string()]).unwrap();
    let to = address(&overlay.lab, "h1", "web", 1).unwrap();
    assert_eq!(overlay.container("h1c1").v4, Ipv4Addr::new(10, 42, 1, 4));
    vips(&overlay, "h1", "web", 1);
    let fate = |from: &str, to: SocketAddr| {
        let start = || Attempt::start(overlay.container(from).view.namespace(), None, to);
        Denial::new(&overlay.lab, &["h1", "h2"], POLICY_DROPS).fate(start).unwrap()
    };
    wait_for("the rule to hold", MAX_WAIT, || (fate("h1c1", to) == Fate::Open).then_some(())).unwrap();
    assert_ne!(fate("h1c2", to), Fate::Open, "another client gets through");
    // The neighbour of the instance is not an instance.
    assert_ne!(fate("h1c1", SocketAddr::new(overlay.container("h2c2").v4.into(), PORT)), Fate::Open);
    // The policy has no rule for the host's own checks.
    register(&overlay.lab, "h2", overlay.container("h2c2")).unwrap();
    let denied = || overlay.status("h2").unwrap().problems.into_iter().find(|it| it.code == "CHECK_DENIED");
    let (problem, _) = wait_for("the denied check to be reported", MAX_WAIT, denied).unwrap();
    assert!(problem.next.contains("`allow tcp/8080 from 10.42.2.1 to service:web`"), "{problem:?}");
    overlay.lab.ctl_ok("h2", &["instance", "rm", "h2c2"]).unwrap();
    wait_for("the report to end", MAX_WAIT, || denied().is_none().then_some(())).unwrap();
    // It moves with the service.
    overlay.lab.ctl_ok("h2", &["instance", "rm", "web"]).unwrap();
    wait_for("the rule to hold no longer", MAX_WAIT, || {
        (fate("h1c1", SocketAddr::new(there.v4.into(), PORT)) != Fate::Open).then_some(())
    })
    .unwrap();
}
