//! A daemon's memory and wake-ups follow its load.

use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, wait_for};
use overlay_tests::{Overlay, can_make_namespaces, lab_name, udp_socket};
use std::fs;
use std::time::Duration;

use crate::workers::segmenting_socket;

fn start(subject: &str, hosts: usize) -> Overlay {
    let binaries = Binaries::for_tests().unwrap();
    let hosts = HostSpec::numbered(hosts);
    let one_worker = |cluster: &mut overlay_netns_harness::Cluster| cluster.overlay = "workers = 1\n".to_owned();
    Overlay::start(&lab_name(subject), binaries, &hosts, 1, "wireguard", one_worker).unwrap()
}

/// A number from the status of h1's daemon (proc_pid_status(5)). The switches are those of its main thread.
fn status(overlay: &Overlay, field: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/status", overlay.lab.daemon_pid("h1").unwrap())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(field)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn memory_that_a_flood_has_taken_is_returned() {
    if !can_make_namespaces("memory") {
        return;
    }
    let overlay = start("memory", 2);
    let from = overlay.container("h1c1");
    let to = overlay.container("h2c1");
    assert!(overlay.passes("h1c1", to.v4.into()));
    let receiver = udp_socket(to.view.namespace(), (to.v4, 0).into()).unwrap();
    let sender = segmenting_socket(from.view.namespace());
    let idle_kib = status(&overlay, "RssAnon:");

    wait_for("a backlog", MAX_WAIT, || {
        for _ in 0..5000 {
            sender.send_to(&[0; 6000], receiver.local_addr().unwrap()).unwrap();
            sender.send_to(&[0; 99], receiver.local_addr().unwrap()).unwrap();
        }
        (status(&overlay, "RssAnon:") > idle_kib + 1024).then_some(())
    })
    .unwrap();

    wait_for("the memory to return", MAX_WAIT, || (status(&overlay, "RssAnon:") < idle_kib + 512).then_some(()))
        .unwrap_or_else(|error| panic!("{error}: {} KiB, and {idle_kib} before", status(&overlay, "RssAnon:")));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn timers_of_an_idle_daemon_share_their_wake_ups() {
    if !can_make_namespaces("wake-ups") {
        return;
    }
    let overlay = start("wakeups", 2);

    // Each second has the beat, the member's answer and its own probe. Every timer by itself would add two.
    wait_for("a calm period", MAX_WAIT, || {
        let before = status(&overlay, "voluntary_ctxt_switches:");
        std::thread::sleep(Duration::from_secs(4));
        (status(&overlay, "voluntary_ctxt_switches:") - before <= 4 * 6).then_some(())
    })
    .unwrap();
}
