//! Cookies, asked for by either side.

use overlay_netns_harness::qemu::GUEST_V4;
use overlay_tests::{Bursts, Cookies, FOREIGN_V4, Flood};
use std::net::{IpAddr, SocketAddr};

use crate::interop_kernel::kernel;
use crate::interop_kernel::wireguard::{Device, OUR_ENDPOINT, THEIR_ENDPOINT};

/// Our end and that of the kernel.
fn ends() -> [SocketAddr; 2] {
    [SocketAddr::from(([192, 0, 2, 1], 51821)), SocketAddr::new(GUEST_V4.parse().unwrap(), 51820)]
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn kernel_completes_its_handshake_by_our_cookie() {
    let Some(kernel) = kernel("our cookie") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    let device = Device::start(&kernel);
    kernel.set_peer(&device.section("")).unwrap();
    let [ours, theirs] = ends();
    let lab = &kernel.foreign.lab;
    let cookies = Cookies::watch(lab.view("h1").unwrap().namespace(), theirs, ours).unwrap();
    let flood = Flood::start(lab, "h2", &kernel.foreign.public_key, ours, Bursts::STEADY).unwrap();
    let asks = format!("ping -n -c 1 -W 1 -I {FOREIGN_V4} {}", kernel.foreign.container.v4);
    cookies.expect_handshake(flood, || device.forget(OUR_ENDPOINT), || kernel.try_run(&asks).0 == 0).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn we_complete_our_handshake_by_the_cookie_of_the_kernel() {
    let Some(kernel) = kernel("their cookie") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    let device = Device::start(&kernel);
    device.forget("");
    let [ours, theirs] = ends();
    let lab = &kernel.foreign.lab;
    let cookies = Cookies::watch(lab.view("h1").unwrap().namespace(), ours, theirs).unwrap();
    // The kernel is under load for a second after 512 initiations waited in its queue.
    let bursts = Bursts { size: 800, pause: 0.5, held: None };
    let flood = Flood::start(lab, "h1", &device.public_key, theirs, bursts).unwrap();
    let begin = || kernel.set_peer(&device.section(THEIR_ENDPOINT)).unwrap();
    cookies.expect_handshake(flood, begin, || kernel.answers(FOREIGN_V4)).unwrap();
    drop(device);
    // The machine answers as before.
    let to = IpAddr::V4(kernel.foreign.container.v4);
    let device = Device::start(&kernel);
    kernel.set_peer(&device.section(THEIR_ENDPOINT)).unwrap();
    device.forget(OUR_ENDPOINT);
    kernel.is_reached("an echo without load", FOREIGN_V4, to);
}
