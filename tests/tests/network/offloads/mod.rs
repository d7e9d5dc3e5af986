//! Kernels, network cards and routers that do not keep their promises: the daemon finds out, packets arrive, and `status` says so.

mod device;
mod joined;
mod narrow;
mod runs;

use overlay_control::api::Problem;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Cluster, Container, HostSpec, tools, wait_for};
use overlay_tests::{Capture, Overlay, can_use, hold_much, lab_name, udp_socket};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// How often a path is checked: `CHECK_EVERY` in `daemon/src/driver/path_probes.rs`.
const CHECK_EVERY: Duration = Duration::from_secs(10);
/// A change that falls into a check is found by the next one.
const LIMIT: Duration = CHECK_EVERY.saturating_mul(2).saturating_add(MAX_WAIT);
/// A frame longer than this is several packets in one.
const FRAME: usize = 1514;

/// Two hosts with a container each. They have no fast path, because these tests are about what the daemon does with packets.
fn start(subject: &str, encapsulation: &str, edit: impl FnOnce(&mut Cluster)) -> Option<Overlay> {
    let needed = [("command -v ethtool", "ethtool")];
    can_use(subject, &needed).then(|| {
        let binaries = Binaries::for_tests().unwrap();
        let overlay =
            Overlay::start(&lab_name(subject), binaries, &HostSpec::numbered(2), 1, encapsulation, |cluster| {
                cluster.overlay = "fast_path = false\n".to_owned();
                edit(cluster);
            });
        let overlay = overlay.unwrap();
        await_encapsulation(&overlay, encapsulation);
        overlay
    })
}

fn await_encapsulation(overlay: &Overlay, encapsulation: &str) {
    overlay.lab.wait_ready(LIMIT).unwrap();
    let is_used = |at, of| overlay.peer(at, of).is_ok_and(|peer| peer.encapsulation.to_string() == encapsulation);
    wait_for(encapsulation, LIMIT, || (is_used("h1", "h2") && is_used("h2", "h1")).then_some(())).unwrap();
    let to = overlay.container("h2c1").v4.into();
    wait_for("packets to pass", LIMIT, || overlay.reaches("h1c1", to).then_some(())).unwrap();
}

/// Starts the daemon of h2 again, on a kernel with one of the faults of `faulty_kernel.c`.
fn restart_with_fault(overlay: &Overlay, fault: &str, encapsulation: &str) {
    let library = tools::faulty_kernel().unwrap();
    overlay.lab.stop_daemon("h2").unwrap();
    let preload = format!("LD_PRELOAD={}", library.display());
    let fault = format!("KERNEL_FAULT={fault}");
    overlay.lab.start_daemon_under("h2", &["env", &preload, &fault]).unwrap();
    await_encapsulation(overlay, encapsulation);
}

fn fallback(overlay: &Overlay, host: &str, code: &str) -> Option<Problem> {
    overlay.status(host).unwrap().fallbacks.into_iter().find(|fallback| fallback.code == code)
}

fn await_fallback(overlay: &Overlay, host: &str, code: &str) -> Problem {
    wait_for(&format!("{host} to show {code}"), LIMIT, || fallback(overlay, host, code)).unwrap().0
}

fn addresses(container: &Container) -> [IpAddr; 2] {
    [container.v4.into(), container.v6.into()]
}

/// Sends bytes by TCP over both IP versions and compares what arrives.
fn stream(from: &Container, to: &Container) {
    for address in addresses(to) {
        let server = Server::start(to.view.namespace(), SocketAddr::new(address, 0)).unwrap();
        load::send(from.view.namespace(), server.address(), Amount::Bytes(2 << 20), Content::Verified).unwrap();
    }
}

/// Sends bursts of datagrams of these sizes over both IP versions; whether each arrived in this time, whole and by itself.
fn datagrams_arrive(from: &Container, to: &Container, bursts: &[&[usize]], timeout: Duration) -> bool {
    addresses(from).into_iter().zip(addresses(to)).all(|(source, target)| {
        let sender = udp_socket(from.view.namespace(), SocketAddr::new(source, 0)).unwrap();
        let receiver = udp_socket(to.view.namespace(), SocketAddr::new(target, 0)).unwrap();
        hold_much(&receiver).unwrap();
        receiver.set_read_timeout(Some(timeout)).unwrap();
        sender.connect(receiver.local_addr().unwrap()).unwrap();
        bursts.iter().all(|sizes| {
            // All alike in their bytes, so that nothing but the kernel's word tells where one ends.
            let are_sent = sizes.iter().all(|size| sender.send(&vec![0x5a; *size]).is_ok());
            let mut buffer = vec![0; 65_535];
            let mut next = || receiver.recv(&mut buffer).ok().filter(|len| buffer[..*len].iter().all(|b| *b == 0x5a));
            let mut arrived: Vec<usize> = sizes.iter().map_while(|_| next()).collect();
            arrived.sort_unstable_by(|a, b| b.cmp(a));
            are_sent && arrived == *sizes
        })
    })
}

/// How many frames of several packets pass `eth0` in a namespace while something is done.
fn joined_frames(namespace: &str, work: impl FnOnce()) -> u64 {
    let capture = Capture::start_on(namespace, "eth0", |frame| frame.len() > FRAME).unwrap();
    work();
    capture.finish().matches
}
