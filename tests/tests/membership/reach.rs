//! Hosts without a direct path use relays and streams, and say so. `cargo lab soak reach` has all situations and the full counts.

use overlay_control::api::OverallHealth;
use overlay_netns_harness::Nat::{OnlyHttps, Symmetric};
use overlay_netns_harness::load::{Amount, Content};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Nat, http_get, netns, wait_for};
use overlay_tests::reach::{LISTEN, ROWS, Sites, configure};
use overlay_tests::{Capture, Overlay, can_make_namespaces, lab_name, udp_socket};
use std::io::Write as _;
use std::net::TcpStream;

overlay_tests::figure_tests! {
    ROWS, besides ["punching", "speed"];
    containers_talk_behind_all_routers => "situations",
    broken_path_and_dead_relay_are_replaced => "failover",
    take_over_keeps_relayed_and_tcp_paths => "take-over",
    connections_stay_near_without_zones => "near",
}

fn standby(subject: &str, routers: &[Option<Nat>], settings_of_h1: &str) -> Option<Sites> {
    can_make_namespaces(subject).then_some(())?;
    let (binaries, hosts) = (Binaries::for_tests().unwrap(), Sites::behind(routers));
    Some(Sites::standby(subject, binaries, &hosts, |lab| configure(lab, "h1", settings_of_h1)).unwrap())
}

fn said(lab: &Lab, host: &str, words: &str) -> String {
    let output = lab.ctl(host, &words.split(' ').collect::<Vec<_>>()).unwrap();
    String::from_utf8([output.stdout, output.stderr].concat()).unwrap().split_whitespace().collect::<Vec<_>>().join(" ")
}

fn await_words(lab: &Lab, host: &str, command: &str, words: &str) {
    let found = wait_for(words, MAX_WAIT, || said(lab, host, command).contains(words).then_some(()));
    assert!(found.is_ok(), "`{command}` on {host} lacks `{words}`: {}", said(lab, host, command));
}

fn drops(lab: &Lab, host: &str, reason: &str) -> u64 {
    lab.status(host).unwrap().drops.get(reason).copied().unwrap_or(0)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn relay_is_named_limited_deaf_to_strangers_and_can_be_switched_off() {
    let Some(sites) = standby("rsay", &[None, Some(Symmetric), Some(Symmetric)], "rate = 2") else { return };
    let sites = sites.gather().unwrap();
    let (lab, _logs) = (sites.lab(), sites.lab().logs_on_failure());
    sites.await_traffic().unwrap();
    let ends = ["h2c1", "h3c1"].map(|name| sites.cluster.address(name).unwrap());
    let trace = format!("trace {} {}", ends[0], ends[1]);
    for command in ["status", "peer show h3", "doctor --peer h3", &trace] {
        await_words(lab, "h2", command, "both ends behind NAT");
    }
    await_words(lab, "h2", "peer list", "via h1");
    await_words(lab, "h2", &trace, "through the relay h1");
    await_words(lab, "h2", "doctor", "for a direct path, forward UDP 51821");
    wait_for("health", MAX_WAIT, || (lab.status("h2").unwrap().health == OverallHealth::Healthy).then_some(()))
        .unwrap();
    let metrics = |host| http_get(lab.view(host).unwrap().namespace(), "127.0.0.1:9821", "/metrics").unwrap();
    assert!(metrics("h2").contains("overlay_peer_bypass_info{peer=\"h3\",relay=\"h1\"} 1"));
    assert!(!metrics("h1").contains("overlay_relay_forwarded_bytes_total 0"));

    // A wrapped WireGuard datagram on its first leg, behind the Ethernet, IPv4 and UDP headers.
    let (seen, wrapped) = std::sync::mpsc::channel();
    let is_wrapped = |frame: &[u8]| frame.get(42) == Some(&0x30) && frame.get(62) == Some(&4);
    let keep = move |frame: &[u8]| is_wrapped(frame) && seen.send(frame[42..].to_vec()).is_ok();
    let capture = Capture::start_on(lab.view("h1").unwrap().namespace(), "eth0", keep).unwrap();
    assert!(sites.cluster.passes("h2c1", "h3c1"));
    capture.finish();
    let genuine = wrapped.recv().unwrap();
    let (stranger, refused) = (lab.switch(), drops(lab, "h1", "relay_refused"));
    let stranger = udp_socket(stranger.namespace(), ([0, 0, 0, 0], 0).into()).unwrap();
    let unknown_relay = [&[0x31], &genuine[1..2], &[0; 8], &genuine[10..]].concat();
    [genuine, unknown_relay].iter().for_each(|bytes| _ = stranger.send_to(bytes, "192.0.2.1:51821").unwrap());
    wait_for("both to be counted", MAX_WAIT, || (drops(lab, "h1", "relay_refused") >= refused + 2).then_some(()))
        .unwrap();

    // A quarter of it is the burst.
    let rate = sites.stream(["h2", "h3"], Amount::Bytes(1_000_000), Content::Verified).unwrap();
    assert!(rate < 3e6, "{rate} bit/s");

    for (host, setting, advice) in [("h1", "serve = false", "see relay.serve"), ("h3", "use = false", "off on h3")] {
        configure(lab, host, setting).unwrap();
        lab.ctl_ok(host, &["config", "reload"]).unwrap();
        await_words(lab, "h2", "peer show h3", advice);
        assert!(!sites.cluster.reaches("h2c1", "h3c1"));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn plain_pair_is_encrypted_through_a_relay_and_plain_again_afterwards() {
    if !can_make_namespaces("rplain") {
        return;
    }
    let (name, binaries) = (lab_name("rplain"), Binaries::for_tests().unwrap());
    let overlay = Overlay::start(&name, binaries, &HostSpec::numbered(3), 1, "ipip", |_| {}).unwrap();
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let (from, to) = (overlay.container("h2c1"), overlay.container("h3c1"));
    await_words(lab, "h2", "peer show h3", "ipip (unauthenticated");
    lab.cut_between("h2", "h3").unwrap();
    await_words(lab, "h2", "peer show h3", "encapsulation wireguard cipher chacha20-poly1305 endpoint via h1");
    let capture = Capture::start(lab.view("h1").unwrap().namespace(), Capture::containing(b"in clear")).unwrap();
    let (sender, receiver) = [from, to].map(|it| udp_socket(it.view.namespace(), (it.v4, 0).into()).unwrap()).into();
    let arrives = || {
        sender.send_to(b"in clear", receiver.local_addr().unwrap()).unwrap();
        overlay_tests::has_arrived(&receiver).then_some(())
    };
    wait_for("a datagram to arrive", MAX_WAIT, arrives).unwrap();
    assert_eq!(capture.finish().matches, 0);
    lab.heal("h2").unwrap();
    await_words(lab, "h2", "peer show h3", "ipip (unauthenticated");
    assert!(overlay.passes("h2c1", to.v4.into()));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_without_udp_joins_beside_strangers_and_finds_its_listener_after_restarts() {
    let Some(sites) = standby("rtcp", &[None, Some(OnlyHttps)], LISTEN) else { return };
    sites.cluster.init("h1").unwrap();
    let (lab, _logs) = (sites.lab(), sites.lab().logs_on_failure());
    let call = |_| TcpStream::connect("192.0.2.1:443").unwrap();
    let mut strangers: Vec<_> = netns::within(lab.switch().namespace(), || Ok((0..300).map(call).collect())).unwrap();
    strangers.iter_mut().step_by(2).for_each(|stranger| _ = stranger.write_all(b"GET / HTTP/1.1\r\n\r\n"));
    sites.cluster.join("h2", "h1").unwrap();
    ["h1", "h2"].into_iter().for_each(|host| _ = lab.add_container(host, "c1").unwrap());
    await_words(lab, "h2", "status", "packets to h1 go over TCP");
    await_words(lab, "h2", "peer list", "tcp 192.0.2.1:443");
    lab.stop_daemon("h1").unwrap();
    await_words(lab, "h2", "peer show h1", "left");
    lab.kill_daemon("h2").unwrap();
    lab.start_daemon("h2").unwrap();
    await_words(lab, "h2", "peer show h1", "TCP 192.0.2.1:443: Connection refused");
    lab.start_daemon("h1").unwrap();
    wait_for("traffic", MAX_WAIT, || sites.cluster.reaches("h1c1", "h2c1").then_some(())).unwrap();
}
