//! Runs of UDP datagrams that are lost on their way. A veth carries a run as one long packet, so a filter can tell it from a datagram.

use overlay_control::api::OverallHealth;
use overlay_netns_harness::{Family, nft, wait_for};
use overlay_tests::Overlay;

use crate::offloads::{LIMIT, await_encapsulation, await_fallback, fallback, joined_frames, start, stream};

const CODE: &str = "SEGMENTATION_OFF";

fn sends_runs(overlay: &Overlay, from: &str, to: &str) -> bool {
    let switch = overlay.lab.switch();
    let script = format!(
        "table inet count {{ }}\ndelete table inet count\ntable inet count {{\n chain runs {{\n \
         type filter hook prerouting priority -10;\n iifname \"{from}\" udp length > 1500 counter\n }}\n}}"
    );
    nft(switch.namespace(), &script).unwrap();
    stream(overlay.container(&format!("{from}c1")), overlay.container(&format!("{to}c1")));
    let listed = overlay_netns_harness::run_in(&switch, &["nft", "list", "table", "inet", "count"]).unwrap();
    !listed.contains("counter packets 0 ")
}

fn spoiled(subject: &str, underlay: Family) -> Option<Overlay> {
    let overlay = start(subject, "wireguard", |cluster| cluster.underlay = underlay)?;
    let logs = overlay.lab.logs_on_failure();
    let filter = "table inet spoil {\n chain runs {\n type filter hook prerouting priority 0;\n \
                  iifname \"h1\" udp length > 1500 drop\n }\n}";
    nft(overlay.lab.switch().namespace(), filter).unwrap();
    // As after a boot into such a kernel.
    for host in ["h1", "h2"] {
        overlay.lab.stop_daemon(host).unwrap();
    }
    overlay.lab.start_daemons().unwrap();
    await_encapsulation(&overlay, "wireguard");
    let shown = await_fallback(&overlay, "h1", CODE);
    assert!(shown.what.contains("to h2"), "{shown:?}");
    stream(overlay.container("h1c1"), overlay.container("h2c1"));
    // A stream on a busy machine can hold up probes, which shows in the health until the next one is answered.
    let is_healthy = || overlay.status("h1").unwrap().health == OverallHealth::Healthy;
    wait_for("h1 to be healthy", LIMIT, || is_healthy().then_some(())).unwrap();
    assert!(sends_runs(&overlay, "h2", "h1"), "the other direction works, and keeps its runs");
    assert_eq!(fallback(&overlay, "h2", CODE), None);
    drop(logs);
    Some(overlay)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn spoiled_runs_are_given_up_and_used_again_once_they_arrive() {
    let Some(overlay) = spoiled("runs4", Family::V4) else { return };
    let _logs = overlay.lab.logs_on_failure();
    let status = overlay.lab.ctl_ok("h1", &["status", "--check"]).unwrap();
    assert!(status.contains("fallback[SEGMENTATION_OFF]: datagrams to h2 are sent one by one"), "{status}");
    nft(overlay.lab.switch().namespace(), "delete table inet spoil").unwrap();
    wait_for("runs to be tried again", LIMIT, || fallback(&overlay, "h1", CODE).is_none().then_some(())).unwrap();
    wait_for("runs to be used", LIMIT, || sends_runs(&overlay, "h1", "h2").then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn spoiled_runs_are_given_up_over_ipv6() {
    spoiled("runs6", Family::V6);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn setting_turns_runs_off_at_a_reload() {
    let Some(mut overlay) = start("runsoff", "wireguard", |_| {}) else { return };
    assert!(sends_runs(&overlay, "h1", "h2"), "the control");
    overlay.cluster.overlay += "udp_segmentation = false";
    let _logs = overlay.lab.logs_on_failure();
    let host = overlay.lab.host("h1").unwrap();
    overlay.cluster.write_config(&overlay.lab, host).unwrap();
    overlay.lab.ctl_ok("h1", &["config", "reload"]).unwrap();
    assert!(!sends_runs(&overlay, "h1", "h2"));
    let containers = || stream(overlay.container("h1c1"), overlay.container("h2c1"));
    assert!(
        joined_frames(overlay.container("h1c1").view.namespace(), containers) > 0,
        "containers keep their offloads"
    );
    assert_eq!(fallback(&overlay, "h1", CODE), None);
}
