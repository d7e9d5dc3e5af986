//! Flows that the daemon has to see packet by packet leave the kernel, and return when that is over.

use overlay_netns_harness::wait_for;
use std::process::Stdio;
use std::time::{Duration, Instant};

use crate::fast_path::pair::{Protocol, receive};
use crate::fast_path::site;
use crate::fast_path::{BOTH, LIMIT, MOMENT, assert_if_in_time};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn limit_on_a_container_or_a_peer_holds_for_a_flow_that_was_in_the_kernel() {
    const SENT: u64 = 200;
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let [client, server] = ["h1c1", "h2c1"].map(|name| site.container(name).view.namespace());
    for (host, selector) in [("h1", client), ("h2", server), ("h1", "peer:h2")] {
        let pair = site.carried_pair(Protocol::Udp);
        let (before, dropped) = (site.carried(host), site.drops(host, "packet_rate_limit"));
        site.ctl(host, &format!("limit set {selector} --pps 1"));
        (0..SENT).for_each(|_| assert!(pair.say(&pair.client).is_some()));
        site.await_drops(host, "packet_rate_limit", dropped + 1);
        BOTH.iter().for_each(|host| site.drain(host));
        let carried = site.carried(host) - before;
        site.ctl(host, &format!("limit rm {selector}"));
        site.flush();
        let arrived = std::iter::from_fn(|| receive(&pair.server, MOMENT)).count() as u64;
        // The burst passes, and behind it one super-packet that the receiving daemon has joined.
        assert!(carried == 0 && arrived < SENT, "{selector}: {arrived} arrived, {carried} by the kernel");
    }
    site.carried_pair(Protocol::Udp);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_that_logs_or_audits_keeps_its_flows_with_the_daemon() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let (logged, other) = (site.carried_pair(Protocol::Udp), site.carried_pair(Protocol::Udp));
    for (host, option) in [("h1", "log"), ("h2", "audit")] {
        site.apply(host, &[format!("{} {option}", logged.rule("allow"))]);
        site.assert_by_daemon(host, &logged, &format!("although its rule says {option}"));
        site.await_kernel(BOTH, &other);
        site.apply(host, &[format!("{} count", logged.rule("allow"))]);
        site.await_kernel(BOTH, &logged);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn capture_sees_every_packet_of_a_flow_that_was_in_the_kernel() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    let (program, directory) = (site.lab.binary("overlayctl").unwrap(), tempfile::tempdir().unwrap());
    let file = directory.path().join("packets.pcapng");
    let words = [program.as_str(), "capture", "-w", file.to_str().unwrap(), "-c", "42", "-d", "60s", "udp"];
    let mut capture = site.lab.command("h1", &words).unwrap().stderr(Stdio::null()).spawn().unwrap();
    let checked = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
        // The head of the file is written once the daemon has answered.
        wait_for("the capture to begin", LIMIT, || file.metadata().ok().filter(|file| file.len() > 0)).unwrap();
        pair.client.send(b"the very first").unwrap();
        site.assert_by_daemon("h1", &pair, "although a capture runs");
        assert!(site.fast_path("h1").reason.unwrap().contains("capture"));
        pair.client.send(b"the very last").unwrap();
    }));
    if let Err(panic) = checked {
        capture.kill().and_then(|()| capture.wait()).unwrap();
        std::panic::resume_unwind(panic);
    }
    assert!(capture.wait().unwrap().success());
    let written = String::from_utf8_lossy(&std::fs::read(&file).unwrap()).into_owned();
    assert!(written.contains("the very first") && written.contains("the very last"));
    site.await_kernel(BOTH, &pair);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn live_trace_shows_the_packets_of_a_flow_that_was_in_the_kernel() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    let [from, to] = pair.ends;
    let ports = format!("--source-port {} --port {}", from.port(), to.port());
    let line = format!("trace {} {} -p udp {ports} --live --duration 2s", from.ip(), to.ip());
    let (mut last, mut longest_pause) = (Instant::now(), Duration::ZERO);
    let traced = std::thread::scope(|scope| {
        let trace = scope.spawn(|| site.ctl("h1", &line));
        wait_for("the trace to end", LIMIT, || {
            pair.tries_exchange().then_some(())?;
            longest_pause = longest_pause.max(std::mem::replace(&mut last, Instant::now()).elapsed());
            trace.is_finished().then_some(())
        })
        .unwrap();
        trace.join().unwrap()
    });
    let has_both = traced.contains("live  out") && traced.contains("live  in");
    assert_if_in_time(has_both, longest_pause, Duration::from_secs(1), traced);
    site.await_kernel(BOTH, &pair);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ipsec_policy_keeps_flows_to_peers_with_the_daemon() {
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    let add = "ip xfrm policy add dir out src 198.51.100.1/32 dst 198.51.100.2/32 action block";
    let policy = site.for_now("h1", add, "ip xfrm policy flush");
    wait_for("status to name IPsec", LIMIT, || site.fast_path("h1").reason.filter(|reason| reason.contains("IPsec")))
        .unwrap();
    site.assert_by_daemon("h1", &pair, "although IPsec may have to see it");
    drop(policy);
    site.await_kernel(BOTH, &pair);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_that_hears_nothing_leaves_the_kernel_and_stays_out() {
    /// Longer than a flow waits to be offered again after any other reason.
    const STAYS_OUT: Duration = Duration::from_millis(1500);
    let Some(site) = site::gre() else { return };
    let _logs = site.lab.logs_on_failure();
    let (silent, answered) = (site.carried_pair(Protocol::Udp), site.carried_pair(Protocol::Udp));
    let last_answer = Instant::now();
    silent.exchange();
    wait_for("the flow to leave the kernel", LIMIT, || {
        answered.exchange();
        assert!(silent.forth(LIMIT));
        BOTH.iter().all(|host| !site.is_in_kernel(host, &silent)).then_some(())
    })
    .unwrap();
    let took = last_answer.elapsed();
    assert!(took >= Duration::from_secs(2), "it left after {took:?}");
    let since = Instant::now();
    wait_for("the time to pass", LIMIT, || {
        BOTH.iter().for_each(|host| site.assert_by_daemon(host, &silent, "although it was not answered"));
        (since.elapsed() > STAYS_OUT).then_some(())
    })
    .unwrap();
    site.await_kernel(BOTH, &answered);
}
