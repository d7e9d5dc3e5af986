//! `overlayctl trace` on two hosts: the far half is asked by gossip, and what it says is what packets then meet.

use overlay_control::api::{Request, Response, Trace, TraceOutcome, TraceRequest};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{HostSpec, wait_for};
use overlay_tests::refusal::{Denial, received_before};
use overlay_tests::{Overlay, SharedLab, services, udp_socket};
use serde_json::Value;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Output;
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// How long a daemon waits for the other host's half: its `TRIES` times its `ANSWER`.
const FAR_HALF_WITHIN: Duration = Duration::from_millis(3 * 700);

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "trace",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

fn apply(overlay: &Overlay, host: &str, rules: Option<&[&str]>) {
    let policy = rules.map(|rules| serde_json::json!({ "default": "members", "rules": rules }));
    let policy = policy.map(|policy| serde_json::from_value(policy).unwrap());
    overlay.ask(host, Request::PolicyApply { policy }).unwrap();
}

fn udp(from: IpAddr, to: &str, port: u16, size: u16) -> TraceRequest {
    TraceRequest {
        from: from.to_string(),
        to: to.to_owned(),
        protocol: Some(17),
        source_port: 40_000,
        port,
        size,
        may_fragment: false,
        send: false,
    }
}

fn trace(overlay: &Overlay, host: &str, request: TraceRequest) -> Trace {
    match overlay.ask(host, Request::Trace(request)).unwrap() {
        Response::Trace(trace) => *trace,
        other => panic!("{}", other.name()),
    }
}

/// Repeats a trace that took so long that the far half may be missing.
fn in_time<T>(mut trace: impl FnMut() -> T) -> T {
    let once = || {
        let began = Instant::now();
        let traced = trace();
        timing::in_time("a trace", FAR_HALF_WITHIN, began.elapsed()).then_some(traced)
    };
    wait_for("a trace that is answered in time", MAX_WAIT, once).unwrap().0
}

/// Host and name of each step.
fn path(trace: &Trace) -> Vec<(&str, &str)> {
    trace.steps.iter().map(|step| (step.host.as_str(), step.step.as_str())).collect()
}

fn ctl(overlay: &Overlay, host: &str, arguments: &[&str]) -> Output {
    let program = overlay.lab.binary("overlayctl").unwrap();
    let mut argv = vec![program.as_str()];
    argv.extend(arguments);
    overlay.lab.command(host, &argv).unwrap().output().unwrap()
}

/// A client in h1c1, and a server on a port of h2c1.
fn sockets(overlay: &Overlay, port: u16) -> (UdpSocket, UdpSocket) {
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let client = udp_socket(from.view.namespace(), SocketAddr::from((from.v4, 40_000))).unwrap();
    (client, udp_socket(to.view.namespace(), SocketAddr::from((to.v4, port))).unwrap())
}

fn assert_arrives(overlay: &Overlay, port: u16) {
    let (client, server) = sockets(overlay, port);
    client.send_to(b"hello", server.local_addr().unwrap()).unwrap();
    received_before(&server, b"hello").unwrap();
}

fn assert_dropped(overlay: &Overlay, port: u16, host: &str, reason: &str) {
    let (client, server) = sockets(overlay, port);
    Denial::new(&overlay.lab, &[host], &[reason]).of_datagram(&client, &server).unwrap();
}

/// Runs a live trace on h1 until it shows what is wanted. It watches for two seconds, in which a busy machine may forward nothing.
fn assert_shown_live(overlay: &Overlay, words: &[&str], is_shown: impl Fn(&str) -> bool) {
    let shown = || {
        let live = ctl(overlay, "h1", &[&["trace"], words, &["--live", "--duration", "2s"]].concat());
        let text = String::from_utf8(live.stdout).unwrap();
        if !is_shown(&text) {
            timing::late(format_args!("two seconds of a live trace did not show packets both ways: {text:?}"));
        }
        is_shown(&text).then_some(())
    };
    wait_for("a live trace with packets both ways", MAX_WAIT, shown).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn both_hosts_tell_every_decision_and_the_refusal_of_either_is_found() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1").v4, overlay.container("h2c1").v4);
    let (from, to) = (IpAddr::V4(from), to.to_string());
    apply(&overlay, "h1", Some(&["deny udp/7701 from any to any"]));
    apply(&overlay, "h2", Some(&["reject udp/7702 from any to any name far"]));

    let open = in_time(|| trace(&overlay, "h1", udp(from, &to, 7703, 0)));
    assert_eq!((open.outcome, &open.missing), (TraceOutcome::Pass, &None), "{open:?}");
    let near = ["addresses", "path", "route", "nat", "policy", "size", "encapsulation"].map(|step| ("h1", step));
    let far = ["addresses", "path", "policy", "delivery"].map(|step| ("h2", step));
    assert_eq!(path(&open), [near.as_slice(), far.as_slice()].concat());
    let container = overlay.container("h2c1").view.namespace();
    assert!(open.steps.last().unwrap().text.contains(container), "{open:?}");
    assert_arrives(&overlay, 7703);

    let here = in_time(|| trace(&overlay, "h1", udp(from, &to, 7701, 0)));
    let last = here.steps.last().unwrap();
    assert_eq!((here.outcome, last.host.as_str(), last.step.as_str()), (TraceOutcome::Denied, "h1", "policy"));
    assert!(last.text.contains("rule 1: deny udp/7701"), "{last:?}");
    let permit = last.permit.as_ref().unwrap();
    assert!(permit.contains(&format!("allow udp/7701 from {from} to {to}")), "{permit}");
    assert_dropped(&overlay, 7701, "h1", "policy_deny");

    let there = in_time(|| trace(&overlay, "h1", udp(from, &to, 7702, 0)));
    let last = there.steps.last().unwrap();
    assert_eq!((there.outcome, last.host.as_str(), last.step.as_str()), (TraceOutcome::Denied, "h2", "policy"));
    assert!(last.text.contains("reject udp/7702"), "{last:?}");
    assert_dropped(&overlay, 7702, "h2", "policy_reject");

    // The destination's host asks the source's for the first half, and sees the same.
    let asked_there = in_time(|| trace(&overlay, "h2", udp(from, &to, 7701, 0)));
    assert_eq!((asked_there.outcome, asked_there.steps.last().unwrap().host.as_str()), (TraceOutcome::Denied, "h1"));
    assert_eq!(trace(&overlay, "h2", udp(from, &to, 7703, 0)).outcome, TraceOutcome::Pass);
    for host in ["h1", "h2"] {
        apply(&overlay, host, None);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn program_ends_with_the_code_of_the_refusal_and_says_what_would_permit_it() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1").v4.to_string(), overlay.container("h2c1").v4.to_string());
    apply(&overlay, "h1", Some(&["deny tcp/7710 from any to any"]));
    let code = |arguments: &[&str]| ctl(&overlay, "h1", &[&["trace"], arguments].concat()).status.code().unwrap();
    for (arguments, wanted) in [
        (vec![from.as_str(), to.as_str()], 0),
        (vec![overlay.container("h1c1").view.namespace(), "h2"], 0),
        (vec![&from, &to, "--port", "7710"], 20),
        // A host answers the DNS queries of its own containers only.
        (vec![&from, "h1", "-p", "udp", "--port", "53"], 0),
        (vec![&from, "h1", "-p", "udp", "--port", "54"], 20),
        (vec![&from, "h2", "-p", "udp", "--port", "53"], 20),
        (vec![&from, "10.42.77.1"], 21),
        (vec![&from, "10.42.2.200"], 21),
        (vec![&from, &to, "--size", "9000"], 23),
        (vec![&from, &to, "--size", "9000", "--fragment"], 0),
        (vec!["192.0.2.77", &to], 24),
        (vec!["nobody", &to], 4),
        (vec![&from, &to, "-p", "tcp"], 2),
    ] {
        assert_eq!(in_time(|| code(&arguments)), wanted, "{arguments:?}");
    }
    let why = ctl(&overlay, "h1", &["trace", &from, &to, "--port", "7710", "--why-not"]);
    let why = String::from_utf8(why.stdout).unwrap();
    assert!(why.starts_with("denied by policy on h1: rule 1"), "{why}");
    assert!(why.contains(&format!("allow tcp/7710 from {from} to {to}")) && why.lines().count() == 2, "{why}");
    let json = ctl(&overlay, "h1", &["-j", "trace", &from, &to, "--port", "7710"]);
    let json: Value = serde_json::from_slice(&json.stdout).unwrap();
    assert_eq!((&json["schema"], &json["outcome"]), (&"overlay.trace/v1".into(), &"denied".into()));
    apply(&overlay, "h1", None);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn live_trace_shows_what_is_decided_about_real_packets() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1").v4.to_string(), overlay.container("h2c1").v4.to_string());
    assert_shown_live(&overlay, &[&from, &to], |text| {
        let seen: Vec<&str> = text.lines().filter(|line| line.trim_start().starts_with("live  ")).collect();
        let is_sent = seen.iter().any(|line| line.contains("out") && line.contains("forwarded to h2"));
        // Answered by the real container.
        is_sent && seen.iter().any(|line| line.contains("  in ") && line.contains("delivered"))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn live_trace_towards_a_service_shows_the_packets_to_its_instance() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (client, instance) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let _server = services::Named::start(instance).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "add", "web", "-p", "80:8080"]).unwrap();
    // Without a check, because one that times out would have the clients refused.
    let place = format!("{}:{}", instance.v4, services::PORT);
    overlay.lab.ctl_ok("h2", &["instance", "add", "web", &place, "--id", "h2c1"]).unwrap();
    let service = services::address(&overlay.lab, "h1", "web", 1).unwrap();
    // The route to the first service comes a moment after its address.
    let answer = || services::ask(client.view.namespace(), service, 1).ok().filter(|met| met.errors.is_empty());
    wait_for("an answer of the service", MAX_WAIT, answer).unwrap();
    let asking = services::Crowd::start(client.view.namespace(), service, 1, 10);
    let from = client.v4.to_string();
    assert_shown_live(&overlay, &[&from, "web", "--port", "80"], |text| {
        text.contains("live  out") && text.contains("live  in")
    });
    let met = asking.finish().unwrap();
    assert!(met.errors.is_empty(), "{met:?}");
    // As a source, a service stands for an instance.
    let back = in_time(|| {
        trace(&overlay, "h1", TraceRequest { from: "web".to_owned(), ..udp(client.v4.into(), &from, 7720, 0) })
    });
    assert_eq!((back.from, back.outcome), (instance.v4.into(), TraceOutcome::Pass));
    overlay.lab.ctl_ok("h2", &["instance", "rm", "h2c1"]).unwrap();
    overlay.lab.ctl_ok("h1", &["service", "rm", "web"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_does_not_answer_is_named_and_the_own_half_still_told() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1").v4, overlay.container("h2c1").v4.to_string());
    overlay.lab.cut("h2").unwrap();
    wait_for("the far half is known to be out of reach", MAX_WAIT, || {
        let cut = trace(&overlay, "h1", udp(from.into(), &to, 7720, 0));
        if cut.outcome == TraceOutcome::Pass {
            // Before this host knows that the way is down, it asks in vain and says so.
            assert!(cut.missing.as_ref().is_some_and(|missing| missing.contains("h2")), "{cut:?}");
            return None;
        }
        assert_eq!(cut.outcome, TraceOutcome::PathDown, "{cut:?}");
        assert!(cut.steps.iter().all(|step| step.host == "h1"), "{cut:?}");
        Some(())
    })
    .unwrap();
    overlay.lab.heal("h2").unwrap();
    wait_for("both halves are told again", MAX_WAIT, || {
        // The next test may ask either host.
        let is_whole = |host: &str| {
            let whole = trace(&overlay, host, udp(from.into(), &to, 7720, 0));
            whole.outcome == TraceOutcome::Pass && whole.missing.is_none()
        };
        (is_whole("h1") && is_whole("h2")).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_commands_take_the_names_that_trace_does() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let run = |line: &str| ctl(&overlay, "h1", &line.split(' ').collect::<Vec<_>>());
    let text = |line: &str| String::from_utf8(run(line).stdout).unwrap();

    for (host, name) in [("h1", "h1c1"), ("h2", "h2c1")] {
        overlay.lab.ctl_ok(host, &["dns", "name", overlay.container(name).view.namespace(), name]).unwrap();
    }
    let remote = overlay.container("h2c1").v4;
    let is_known = || text("route get h2c1").starts_with(&format!("{remote} is in")).then_some(());
    wait_for("the name of h2's container on h1", MAX_WAIT, is_known).unwrap();

    assert_arrives(&overlay, 7070);
    let destination = format!("{remote}:7070");
    assert!(text("flow list --from h1c1 --to h2c1").contains(&destination));
    assert!(!text("flow list --from h2c1").contains(&destination));
    assert_eq!(text("flow kill --to h2c1 --port 7070"), "flows cut: 1\n");

    for line in ["policy test h1c1 h2c1", "route why h2", "ping h2c1", "capture host h2c1 -d 1ms -w -"] {
        let output = run(line);
        assert!(output.status.success(), "{line}: {output:?}");
    }
    assert_eq!(run("flow kill --to nobody").status.code(), Some(2));
}
