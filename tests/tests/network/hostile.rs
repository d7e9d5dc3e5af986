//! Bad input: spoofed sources, a second daemon, a broken configuration. `membership_figures.rs` has garbage on the sockets.

use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{HostSpec, wait_for};
use overlay_tests::refusal::{Denial, has_arrived, received_before};
use overlay_tests::{Overlay, SharedLab, ipv4, raw_sender, udp, udp_socket};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::MutexGuard;

static LAB: SharedLab<Overlay> = SharedLab::new();

/// Three members over IPIP, so that packets can be forged by hand.
fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "hostile",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(3), 1, "ipip", |_| {}),
        |overlay| &overlay.lab,
    )
}

/// Checks that only the datagram `true` arrives, after all forged ones were counted as dropped.
fn assert_only_true_arrives(socket: &UdpSocket) {
    assert_eq!(received_before(socket, b"true").unwrap(), Vec::<Vec<u8>>::new());
    assert!(!has_arrived(socket), "another datagram followed");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_cannot_use_a_source_that_is_not_its_own() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let receiver = udp_socket(to.view.namespace(), SocketAddr::new(to.v4.into(), 7100)).unwrap();
    let raw = raw_sender(from.view.namespace()).unwrap();
    let send = |source: Ipv4Addr, payload: &[u8]| {
        raw(&ipv4(source, to.v4, 17, &udp(7100, payload)), SocketAddr::new(to.v4.into(), 0)).unwrap();
    };
    let host = overlay.lab.host("h1").unwrap().view();
    let denial = Denial::in_kernel(host, "inet overlay", &["ip saddr != @bound4"]);
    let before = denial.count().unwrap();
    let [a, b, c, _] = from.v4.octets();
    for forged in [overlay.container("h3c1").v4, Ipv4Addr::new(a, b, c, 77), "10.42.1.1".parse().unwrap()] {
        for _ in 0..20 {
            send(forged, b"forged");
        }
    }
    send(from.v4, b"true");
    denial.wait_for_count(before + 60).unwrap();
    assert_only_true_arrives(&receiver);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn peer_cannot_use_a_source_of_another_owner() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (h2, h3) = (overlay.lab.host("h2").unwrap(), overlay.lab.host("h3").unwrap());
    let to = overlay.container("h2c1");
    // The hosts are ready as soon as packets pass over WireGuard; this is about IPIP.
    wait_for("h2 to take packets of h3 in clear", MAX_WAIT, || {
        (overlay.peer("h2", "h3").ok()?.encapsulation.to_string() == "ipip").then_some(())
    })
    .unwrap();
    let receiver = udp_socket(to.view.namespace(), SocketAddr::new(to.v4.into(), 7101)).unwrap();
    let raw = raw_sender(h3.view().namespace()).unwrap();
    let send = |inner_source: Ipv4Addr, payload: &[u8]| {
        let inner = ipv4(inner_source, to.v4, 17, &udp(7101, payload));
        let outer = ipv4(h3.underlay_v4(), h2.underlay_v4(), 4, &inner);
        raw(&outer, SocketAddr::new(h2.underlay_v4().into(), 0)).unwrap();
    };
    let denial = Denial::new(&overlay.lab, &["h2"], &["foreign_source", "land"]);
    let before = denial.count().unwrap();
    for _ in 0..20 {
        send(overlay.container("h1c1").v4, b"of another member");
        send(to.v4, b"of the receiver");
        send("8.8.8.8".parse().unwrap(), b"of nobody");
    }
    // The control: the same bytes with a source that h3 owns are delivered.
    send(overlay.container("h3c1").v4, b"true");
    denial.wait_for_count(before + 60).unwrap();
    assert_only_true_arrives(&receiver);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_daemon_is_refused_with_its_exit_code_and_the_first_goes_on() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let host = overlay.lab.host("h1").unwrap();
    let same = overlay.cluster.text(&overlay.lab, host);
    // Directories of its own, then also a TUN of its own, so that each check is met in turn.
    let paths = "\n[paths]\nstate_dir = \"/run/other\"\nruntime_dir = \"/run/other\"\n";
    let apart = format!("{same}{paths}");
    let other_tun = apart.replace("[overlay]", "[overlay]\ninterface = \"overlay9\"");
    std::fs::create_dir_all(host.path("/run/other")).unwrap();
    overlay.cluster.identity(0).write(&host.path("/run/other/identity.key")).unwrap();
    for (what, config) in [("everything", &same), ("the TUN", &apart), ("the port", &other_tun)] {
        let mut child = overlay.lab.spawn_other_daemon("h1", config).unwrap();
        let ended = wait_for("the second daemon to end", MAX_WAIT, || child.try_wait().unwrap());
        let _ = child.kill();
        let _ = child.wait();
        let (status, _) = ended.unwrap();
        assert_eq!(status.code(), Some(5), "sharing {what}");
    }
    assert!(overlay.passes("h2c1", IpAddr::V4(overlay.container("h1c1").v4)), "the first daemon was disturbed");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn broken_configuration_ends_the_start_before_anything_changes() {
    let Some(overlay) = overlay() else { return };
    let host = overlay.lab.host("h1").unwrap();
    let config = overlay.cluster.text(&overlay.lab, host).replace("listen_port", "lissen_port");
    let mut child = overlay.lab.spawn_other_daemon("h1", &config).unwrap();
    let ended = wait_for("the daemon to end", MAX_WAIT, || child.try_wait().unwrap());
    let _ = child.kill();
    assert_eq!(ended.unwrap().0.code(), Some(2));
    let log = overlay.lab.log("h1").unwrap();
    assert!(log.contains("lissen_port") && log.contains("other.toml"), "{log}");
}
