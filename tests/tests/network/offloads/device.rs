//! Kernels that offer to take joined packets at the TUN device, and then refuse or lose them.

use overlay_netns_harness::{Container, run_in, wait_for};
use overlay_tests::udp_socket;
use std::net::SocketAddr;
use std::os::fd::AsRawFd as _;

use crate::offloads::{LIMIT, addresses, await_fallback, fallback, joined_frames, restart_with_fault, start, stream};

/// Sends ten datagrams with one call, over both IP versions, so that they stay together all the way. All must arrive.
fn send_run(from: &Container, to: &Container) {
    for (source, target) in addresses(from).into_iter().zip(addresses(to)) {
        let sender = udp_socket(from.view.namespace(), SocketAddr::new(source, 0)).unwrap();
        let receiver = udp_socket(to.view.namespace(), SocketAddr::new(target, 0)).unwrap();
        receiver.set_read_timeout(Some(LIMIT)).unwrap();
        let size: libc::c_int = 1000;
        // SAFETY: the option reads one integer, which lives across the call.
        let set = unsafe {
            libc::setsockopt(sender.as_raw_fd(), libc::SOL_UDP, libc::UDP_SEGMENT, (&raw const size).cast(), 4)
        };
        assert_eq!(set, 0);
        sender.send_to(&[7; 9500], receiver.local_addr().unwrap()).unwrap();
        let sizes: Vec<usize> = (0..10).map(|_| receiver.recv(&mut [0; 10_000]).unwrap()).collect();
        assert_eq!(sizes, [&[1000; 9][..], &[500]].concat());
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn refused_super_packets_are_cut_and_joining_is_tried_again() {
    let Some(overlay) = start("refuse", "wireguard", |_| {}) else { return };
    let _logs = overlay.lab.logs_on_failure();
    let neighbour = overlay.lab.add_container("h2", "c2").unwrap();
    restart_with_fault(&overlay, "refuses-joined", "wireguard");
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    // The very first one is refused, and nothing of it may be lost.
    send_run(from, to);
    await_fallback(&overlay, "h2", "JOINING_REFUSED");
    stream(from, to);
    stream(&neighbour, to);
    assert_eq!(overlay.drops("h2", "device"), 0);
    assert_eq!(fallback(&overlay, "h1", "JOINING_REFUSED"), None);

    std::fs::write(overlay.lab.host("h2").unwrap().path("/run/repaired"), "").unwrap();
    let is_joined = || joined_frames(to.view.namespace(), || send_run(from, to)) > 0;
    wait_for("joined packets again", LIMIT, || is_joined().then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn udp_is_not_joined_where_tunnels_would_lose_it() {
    let Some(overlay) = start("vxlan", "wireguard", |_| {}) else { return };
    let _logs = overlay.lab.logs_on_failure();
    let neighbour = overlay.lab.add_container("h2", "c2").unwrap();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let mut inside = Vec::new();
    for (number, own, other) in [(1, from, to), (2, to, from)] {
        let script = format!(
            "ip link add vx type vxlan id 9 local {} remote {} dstport 4789 dev eth0 && ip link set vx up && \
             ip addr add 172.20.0.{number}/24 dev vx && ip addr add fd20::{number}/64 dev vx nodad",
            own.v4, other.v4
        );
        run_in(&own.view, &["sh", "-c", &script]).unwrap();
        let (v4, v6) = ([172, 20, 0, number].into(), format!("fd20::{number}").parse().unwrap());
        inside.push(Container { name: own.name.clone(), view: own.view.clone(), v4, v6 });
    }
    // Whatever this kernel does, the probe has found it out.
    stream(&inside[0], &inside[1]);
    if fallback(&overlay, "h2", "UDP_JOINING_OFF").is_none() {
        assert!(joined_frames(to.view.namespace(), || send_run(from, to)) > 0, "the control");
    }

    restart_with_fault(&overlay, "joins-for-tunnels", "wireguard");
    await_fallback(&overlay, "h2", "UDP_JOINING_OFF");
    let udp = || {
        send_run(from, to);
        send_run(&neighbour, to);
        stream(&inside[0], &inside[1]);
    };
    assert_eq!(joined_frames(to.view.namespace(), udp), 0);
    assert!(joined_frames(to.view.namespace(), || stream(from, to)) > 0, "TCP is still joined");
}
