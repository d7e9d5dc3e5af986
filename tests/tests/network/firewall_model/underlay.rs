//! What keeps answering at another host's underlay address, and what stays closed there across a restart.

use std::net::{IpAddr, SocketAddr};

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, run_in, wait_for};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::{Conversation, Echo, Overlay, can_make_namespaces, lab_name};

const BOTH: &[&str] = &["h1", "h2"];

fn shell(overlay: &Overlay, place: &str, script: &str) -> Result<String> {
    run_in(&overlay.lab.view(place)?, &["sh", "-ec", script])
}

/// Waits until `trace` shows whether the calls of `h1c1` go through the overlay.
fn await_way(overlay: &Overlay, to: SocketAddr, is_carried: bool) -> Result<()> {
    let words =
        ["trace", &overlay.container("h1c1").v4.to_string(), &to.ip().to_string(), "--port", &to.port().to_string()];
    let has_way = || {
        let said = String::from_utf8(overlay.lab.ctl("h1", &words).ok()?.stdout).ok()?;
        (!said.is_empty() && said.contains("has proven") == is_carried).then_some(())
    };
    wait_for(&format!("the way to {to}"), MAX_WAIT, has_way)?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ports_of_engines_answer_and_those_of_the_host_stay_closed() -> Result<()> {
    if !can_make_namespaces("underlay") {
        return Ok(());
    }
    let binaries = Binaries::for_tests()?;
    let overlay = Overlay::start(&lab_name("underlay"), binaries, &HostSpec::numbered(3), 1, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let (h2, caller) = (lab.host("h2")?, overlay.container("h1c1").view.namespace());
    let at = |port| SocketAddr::new(h2.underlay_v4().into(), port);
    let closed = Denial::new(lab, BOTH, POLICY_DROPS);

    let _sshd = Echo::start(h2.view().namespace(), at(22))?;
    await_way(&overlay, at(22), true)?;
    closed.of_access(caller, at(22))?;

    // Another engine publishes a port of a container on its bridge.
    let engine = lab.add_namespace("engine")?;
    shell(
        &overlay,
        "h2",
        &format!(
            "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0; \
         ip link add veth9 up master docker0 type veth peer name eth0 netns {}; sysctl -qw net.ipv4.ip_forward=1",
            engine.namespace()
        ),
    )?;
    run_in(
        &engine,
        &[
            "sh",
            "-ec",
            "ip link set eth0 up; ip address add 172.17.0.2/16 dev eth0; ip route add default via 172.17.0.1",
        ],
    )?;
    let _engines = Echo::start(engine.namespace(), "172.17.0.2:80".parse()?)?;
    shell(
        &overlay,
        "h2",
        "nft 'table ip nat { chain DOCKER { iifname != docker0 tcp dport 8080 dnat to 172.17.0.2:80; }; \
         chain PREROUTING { type nat hook prerouting priority dstnat; fib daddr type local jump DOCKER; }; }'",
    )?;
    await_way(&overlay, at(8080), false)?;
    let mut to_engine = Conversation::open(caller, at(8080), MAX_WAIT)?;

    // A port of h2 leads on to a container of h3, and a rule about that container meets the real caller.
    let far = overlay.container("h3c1");
    let target = SocketAddr::new(far.v4.into(), 83);
    let _far = Echo::start(far.view.namespace(), target)?;
    lab.ctl_ok("h2", &["nat", "publish", "7302", &target.to_string()])?;
    let mut to_far = Conversation::open(caller, at(7302), MAX_WAIT)?;

    lab.stop_daemon("h1")?;
    lab.kill_daemon("h2")?;
    lab.start_daemon("h1")?;
    await_way(&overlay, at(22), true)?;
    lab.start_daemon("h2")?;
    lab.wait_ready(MAX_WAIT)?;
    to_engine.exchange(MAX_WAIT)?;
    to_far.exchange(MAX_WAIT)?;
    closed.of_access(caller, at(22))?;

    let rule = format!("deny any from {} to {}", overlay.container("h1c1").v4, far.v4);
    let policy = serde_json::from_value(serde_json::json!({ "default": "members", "rules": [rule] }))?;
    overlay.change("h2", &overlay_control::api::Request::PolicyApply { policy: Some(policy) })?;
    closed.of_connection(caller, at(7302))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_gets_no_calls_for_an_address_that_it_only_lists() -> Result<()> {
    if !can_make_namespaces("claim") {
        return Ok(());
    }
    let binaries = Binaries::for_tests()?;
    let overlay = Overlay::start(&lab_name("claim"), binaries, &HostSpec::numbered(3), 1, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let [stolen, own]: [IpAddr; 2] = ["192.0.2.77".parse()?, "192.0.2.78".parse()?];

    // The first address belongs to a server in the switch's namespace, and only the second is routed to h2.
    let route = format!("ip address add {stolen}/32 dev lo; ip route add {own} via {}", lab.host("h2")?.underlay_v4());
    run_in(&lab.switch(), &["sh", "-ec", &route])?;
    let server = Echo::start(lab.switch().namespace(), SocketAddr::new(stolen, 443))?;
    shell(
        &overlay,
        "h2",
        &format!(
            "ip link add eth7 up type veth peer name eth8; ip link set eth8 up; \
         ip address add {stolen}/32 dev eth7; ip address add {own}/32 dev eth7"
        ),
    )?;

    await_way(&overlay, SocketAddr::new(own, 443), true)?;
    await_way(&overlay, server.address(), false)?;
    let mut conversation = Conversation::open(overlay.container("h1c1").view.namespace(), server.address(), MAX_WAIT)?;
    conversation.exchange(MAX_WAIT)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_watch_prints_the_line_that_allows_what_a_default_refuses() -> Result<()> {
    if !can_make_namespaces("advice") {
        return Ok(());
    }
    let hosts = HostSpec::numbered(2);
    let overlay = Overlay::start(&lab_name("advice"), Binaries::for_tests()?, &hosts, 1, "wireguard", |_| {})?;
    let _logs = overlay.lab.logs_on_failure();
    let caller = overlay.container("h1c1");

    // The kernel refuses at the container's own host, and the daemon at the other.
    for host in overlay.lab.hosts() {
        let sshd = Echo::start(host.view().namespace(), SocketAddr::new(host.underlay_v4().into(), 22))?;
        await_way(&overlay, sshd.address(), host.name() == "h2")?;
        assert!(Conversation::open(caller.view.namespace(), sshd.address(), MAX_WAIT).is_err());

        let printed = || {
            let lines =
                overlay.lab.ctl_ok(host.name(), &["flow", "watch", "--once", "--local", "--port", "22"]).ok()?;
            Some(lines.split_once("permitted by `")?.1.split_once('`')?.0.to_owned())
        };
        let (rule, _) = wait_for("the line", MAX_WAIT, printed)?;
        assert_eq!(rule, format!("allow tcp/22 from {} to {}", caller.v4, host.underlay_v4()));

        let policy = serde_json::from_value(serde_json::json!({ "default": "members", "rules": [rule] }))?;
        overlay.change(host.name(), &overlay_control::api::Request::PolicyApply { policy: Some(policy) })?;
        Conversation::open(caller.view.namespace(), sshd.address(), MAX_WAIT)?.exchange(MAX_WAIT)?;
    }
    Ok(())
}
