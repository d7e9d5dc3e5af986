//! What a peer expects of our timers: no repeated initiation while its answer is on the way, and a keepalive after its last packet.

use overlay_netns_harness::qemu::{GUEST_V4, Guest, Image};
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{Binaries, HostSpec, ping, wait_for};
use overlay_tests::{Capture, FOREIGN_V4, Foreign, Outer, Program, WireguardDevice};
use overlay_tests::{can_have, can_use, lab_name, wireguard_kind};
use std::cell::RefCell;
use std::sync::mpsc;

use crate::interop_kernel::wireguard::{Device, THEIR_ENDPOINT};
use crate::interop_kernel::{Kernel, LIMIT, kernel};

/// Each way. The round trip takes longer than a member would wait for a session.
const DELAY_MS: f64 = 600.0;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn first_packets_to_a_far_peer_all_arrive() {
    let test = "far peer";
    if !can_use(test, &[("command -v wg", "wireguard-tools"), ("command -v wireguard-go", "wireguard-go")]) {
        return;
    }
    let Some(image) = can_have(test, Image::prepare()) else { return };
    let wire = WireSpec { delay_ms: DELAY_MS, ..WireSpec::default() };
    let hosts = [HostSpec::named("h1"), HostSpec::named("h2").with_wire(wire)];
    let foreign = Foreign::on(&lab_name("far"), Binaries::for_tests().unwrap(), &hosts).unwrap();
    let guest = RefCell::new(Guest::boot(&foreign.lab, "h2", &image).unwrap());
    let kernel = Kernel { guest, foreign };
    let foreign = &kernel.foreign;
    let _logs = foreign.lab.logs_on_failure();
    let linux = Device::start(&kernel);
    linux.forget("");
    let go = WireguardDevice::start(&foreign.lab, "h2", Program::WireguardGo, 1).unwrap();
    go.set_peer(&foreign.public_key, "").unwrap();
    // Neighbours are resolved before the handshake, which would otherwise wait for them.
    let h1 = foreign.lab.view("h1").unwrap();
    wait_for("the underlay", LIMIT, || ping(&h1, "-c 1 -W 10", GUEST_V4).ok()?.is_lossless().then_some(())).unwrap();

    let sections = linux.section(THEIR_ENDPOINT) + &go.section("go", "endpoint = \"192.0.2.2:51820\"");
    foreign.reload(&sections).unwrap();
    let reports =
        [FOREIGN_V4, &go.inner_v6()].map(|to| ping(&foreign.container.view, "-i 0.1 -c 15 -W 30", to).unwrap());
    assert!(reports.iter().all(|report| report.is_lossless()), "{reports:#?}");
    assert!(reports.iter().all(|report| report.median_ms() >= Some(2.0 * DELAY_MS)), "not far: {reports:#?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn quick_answer_is_acknowledged_before_the_kernel_starts_a_new_handshake() {
    let Some(kernel) = kernel("passive keepalive") else { return };
    let _logs = kernel.foreign.lab.logs_on_failure();
    let device = Device::start(&kernel);
    device.forget("");
    kernel.set_peer(&device.section(THEIR_ENDPOINT)).unwrap();
    kernel.reaches("a session", FOREIGN_V4);
    assert!(kernel.foreign.passes(FOREIGN_V4));

    let (seen, messages) = mpsc::channel();
    let _capture = Capture::start(kernel.foreign.lab.view("h1").unwrap().namespace(), move |frame| {
        let Some(outer) = Outer::parse(frame) else { return false };
        let Some((from, to, content)) = outer.udp() else { return false };
        let kind = wireguard_kind(content);
        let is_our_keepalive = to == 51820 && kind == Some(4) && content.len() == 32;
        let is_their_initiation = from == 51820 && kind == Some(1);
        (is_our_keepalive || is_their_initiation) && seen.send(is_our_keepalive).is_ok()
    })
    .unwrap();
    assert_eq!(messages.recv_timeout(LIMIT), Ok(true), "our keepalive did not come first");
}
