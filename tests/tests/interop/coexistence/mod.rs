//! The overlay takes nothing away from a host: its networks, other programs' marks, its firewall and its settings.

mod engines;
mod firewall;
mod firewall_managers;
mod ipv6;
mod marks;
mod networks;
mod systemd;

use overlay_control::api::Problem;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Cluster, HostSpec, ping, run_in, wait_for};
use overlay_tests::refusal::has_arrived;
use overlay_tests::silence;
use overlay_tests::udp_socket;
use overlay_tests::{Overlay, can_make_namespaces, lab_name};
use std::net::IpAddr;
use std::time::Duration;

/// How often the daemon checks the host without being told of a change: `FULL_CHECK` in the plumbing crate.
const FULL_CHECK: Duration = Duration::from_secs(30);
const LIMIT: Duration = FULL_CHECK.saturating_add(MAX_WAIT);
/// The addresses of the machine that [`plug`] makes.
const MACHINE: [&str; 2] = ["192.168.7.9", "fd07::9"];

/// Two hosts with one container each.
fn start(subject: &str, edit: impl FnOnce(&mut Cluster)) -> Option<Overlay> {
    can_make_namespaces(subject).then(|| {
        Overlay::start(&lab_name(subject), Binaries::for_tests().unwrap(), &HostSpec::numbered(2), 1, "wireguard", edit)
            .unwrap()
    })
}

fn sh(view: &View, script: &str) -> String {
    run_in(view, &["sh", "-ec", script]).unwrap()
}

fn ctl(overlay: &Overlay, host: &str, line: &str) -> String {
    overlay.lab.ctl_ok(host, &line.split(' ').collect::<Vec<_>>()).unwrap()
}

fn doctor(overlay: &Overlay, host: &str) -> String {
    String::from_utf8(overlay.lab.ctl(host, &["doctor"]).unwrap().stdout).unwrap()
}

#[track_caller]
fn until(what: &str, mut holds: impl FnMut() -> bool) {
    wait_for(what, LIMIT, || holds().then_some(())).unwrap();
}

#[track_caller]
fn wait_reaches(from: &View, to: &str) {
    let what = format!("{} to reach {to}", from.namespace());
    until(&what, || ping(from, "-c 1 -W 0.5", to).is_ok_and(|report| report.is_lossless()));
}

/// Whether an echo request from a container gets no reply.
fn misses(overlay: &Overlay, from: &str, to: IpAddr) -> bool {
    silence::misses(&overlay.lab, overlay.container(from).view.namespace(), to).unwrap()
}

/// Whether one question to a server of names is answered within a second.
fn has_names(from: &View, server: &str) -> bool {
    sh(from, &format!("dig +short +time=1 +tries=1 @{server} h2.node.overlay.internal || true")).trim() == "10.42.2.1"
}

/// Whether h1 answers none of these clients' questions, while it answers the control's, which is sent after them.
fn lack_names(clients: &[View], control: &View) -> bool {
    const QUESTION: &[u8] = b"\0\x07\x01\0\0\x01\0\0\0\0\0\0\x02h2\x04node\x07overlay\x08internal\0\0\x01\0\x01";
    let ask = |from: &View| {
        let socket = udp_socket(from.namespace(), ([0, 0, 0, 0], 0).into()).unwrap();
        socket.send_to(QUESTION, "10.42.1.1:53").unwrap();
        socket
    };
    let asked: Vec<_> = clients.iter().map(ask).collect();
    until("the control to be answered", || has_names(control, "10.42.1.1"));
    !asked.iter().any(has_arrived)
}

fn problems(overlay: &Overlay, host: &str, code: &str) -> Vec<Problem> {
    overlay.status(host).unwrap().problems.into_iter().filter(|problem| problem.code == code).collect()
}

/// Connects a host by `lan0` to a machine that has no route to anywhere else.
fn plug(overlay: &Overlay, host: &str) -> View {
    let machine = overlay.lab.add_namespace(&format!("{host}lan")).unwrap();
    let host = overlay.lab.view(host).unwrap();
    sh(&machine, &format!("ip link add lan0 type veth peer name lan0 netns {}", host.namespace()));
    for (view, last) in [(&host, 1), (&machine, 9)] {
        sh(
            view,
            &format!(
                "ip addr add 192.168.7.{last}/24 dev lan0; ip addr add fd07::{last}/64 dev lan0; ip link set lan0 up"
            ),
        );
    }
    machine
}
