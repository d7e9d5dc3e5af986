//! A network interface that joins what is inside GRE and IPIP: the real kernel does it here.

use overlay_netns_harness::{CONFIG_PATH, Family, run, run_in, wait_for};
use overlay_tests::Overlay;
use std::process::Command;
use std::time::Duration;

use crate::offloads::{LIMIT, await_encapsulation, datagrams_arrive, joined_frames, restart_with_fault, start, stream};

/// Longer than the MTU when joined, or shorter; with a short last one; of one length in all, but cut differently; alone.
const BURSTS: [&[usize]; 8] =
    [&[1200; 40], &[300; 3], &[1000, 1000, 1000, 17], &[600; 2], &[400; 3], &[600; 2], &[1; 5], &[1200]];

/// h1 sends packet by packet, as a router would, and h2's interface gathers them for a moment.
fn start_joining(subject: &str, encapsulation: &str, underlay: Family) -> Option<Overlay> {
    let overlay = start(subject, encapsulation, |cluster| cluster.underlay = underlay)?;
    let path = overlay.lab.host("h1").unwrap().path(CONFIG_PATH);
    let text = std::fs::read_to_string(&path).unwrap().replace("[overlay]\n", "[overlay]\noffload = false\n");
    std::fs::write(path, text).unwrap();
    overlay.lab.stop_daemon("h1").unwrap();
    overlay.lab.start_daemon("h1").unwrap();
    await_encapsulation(&overlay, encapsulation);
    // A veth joins only what could not have come joined.
    run_in(&overlay.lab.switch(), &["ethtool", "-K", "h2", "tso", "off"]).unwrap();
    let gather = "ethtool -K eth0 gro on && echo 3000000 > /sys/class/net/eth0/gro_flush_timeout";
    run(Command::new("ip").args(["netns", "exec", namespace(&overlay), "sh", "-c", gather])).unwrap();
    Some(overlay)
}

fn namespace(overlay: &Overlay) -> &str {
    overlay.lab.host("h2").unwrap().view().namespace()
}

fn set(overlay: &Overlay, feature: &str, state: &str) {
    run_in(&overlay.lab.view("h2").unwrap(), &["ethtool", "-K", "eth0", feature, state]).unwrap();
}

fn everything_arrives(subject: &str, encapsulation: &str, underlay: Family) {
    let Some(overlay) = start_joining(subject, encapsulation, underlay) else { return };
    let _logs = overlay.lab.logs_on_failure();
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    for feature in ["rx-udp-gro-forwarding", "rx-gro-list"] {
        set(&overlay, feature, "on");
        let send = || {
            assert!(datagrams_arrive(from, to, &BURSTS, LIMIT), "{feature}: {:?}", overlay.status("h2").unwrap().drops)
        };
        wait_for("the kernel to join some", LIMIT, || (joined_frames(namespace(&overlay), send) > 0).then_some(()))
            .unwrap();
        // Since Linux 6.10 `rx-gro-list` joins TCP too, and leaves the first segment's checksum.
        stream(from, to);
        let counters = run_in(&to.view, &["nstat", "-asz", "TcpInCsumErrors"]).unwrap();
        assert_eq!(counters.split_whitespace().nth(2), Some("0"), "{feature}: {counters}");
        set(&overlay, feature, "off");
    }
    assert_eq!(overlay.drops("h2", "udp_joined"), 0);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn datagrams_joined_in_ipip_arrive_as_they_were_sent() {
    everything_arrives("joini4", "ipip", Family::V4);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn datagrams_joined_in_ipip_over_ipv6_arrive_as_they_were_sent() {
    everything_arrives("joini6", "ipip", Family::V6);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn datagrams_joined_in_gre_arrive_as_they_were_sent() {
    everything_arrives("joing4", "gre", Family::V4);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn datagrams_joined_in_gre_over_ipv6_arrive_as_they_were_sent() {
    everything_arrives("joing6", "gre", Family::V6);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn without_ebpf_joined_datagrams_are_counted_and_the_setting_is_named() {
    let Some(overlay) = start_joining("joinno", "ipip", Family::V4) else { return };
    let _logs = overlay.lab.logs_on_failure();
    overlay.lab.expect_problems(&["UDP_JOINED"]);
    restart_with_fault(&overlay, "no-ebpf", "ipip");
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    set(&overlay, "rx-udp-gro-forwarding", "on");
    let are_lost =
        || !datagrams_arrive(from, to, &BURSTS[..1], Duration::from_secs(1)) && overlay.drops("h2", "udp_joined") > 0;
    wait_for("datagrams to be lost and counted", LIMIT, || are_lost().then_some(())).unwrap();
    let problem = || overlay.status("h2").unwrap().problems.into_iter().find(|problem| problem.code == "UDP_JOINED");
    let (problem, _) = wait_for("status to name it", LIMIT, problem).unwrap();
    let doctor = overlay.lab.ctl("h2", &["doctor"]).unwrap();
    assert!(String::from_utf8_lossy(&doctor.stdout).contains("rx-udp-gro-forwarding off"), "{doctor:?}");
    let command = problem.next.split('`').nth(1).unwrap().replace("INTERFACE", "eth0");
    run_in(&overlay.lab.view("h2").unwrap(), &["sh", "-c", &command]).unwrap();
    assert!(
        datagrams_arrive(from, to, &BURSTS, LIMIT),
        "the command helps, and the sender was not told of a smaller MTU"
    );
}
