//! The list that `overlayctl plugin cni install` writes, as today's libcni reads it: by its own `cnitool`.

use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::tools::cnitool;
use overlay_netns_harness::{ping, run};
use overlay_tests::can_have;
use serde_json::Value;

use super::overlay;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn libcni_asks_for_status_and_collects_no_container_of_another_engine() {
    let Some(overlay) = overlay() else { return };
    let Some(cnitool) = can_have("cnitool", cnitool()) else { return };
    let _logs = overlay.lab.logs_on_failure();
    let directory = tempfile::tempdir().unwrap();
    let [bin, net] = ["bin", "net.d"].map(|name| directory.path().join(name).to_str().unwrap().to_owned());
    overlay.lab.ctl_ok("h1", &["plugin", "cni", "install", "--bin-dir", &bin, "--conf-dir", &net]).unwrap();
    let view = overlay.lab.add_namespace("libcni").unwrap();
    let netns = format!("/run/netns/{}", view.namespace());
    let call = |verb: &str| {
        let mut command = overlay.lab.command("h1", &[cnitool.to_str().unwrap(), verb, "overlay", &netns]).unwrap();
        run(command.env("CNI_PATH", &bin).env("NETCONFPATH", &net))
    };
    let added: Value = serde_json::from_str(&call("add").unwrap()).unwrap();
    // As CRI-O does when it starts: it knows no container of podman's.
    call("gc").unwrap();
    let there = overlay.container("h2c1").v4.to_string();
    assert!(ping(&view, "-c 1 -W 30", &there).is_ok_and(|report| report.is_lossless()), "the link was collected");
    call("check").unwrap();
    call("status").unwrap();
    call("del").unwrap();
    overlay.lab.kill_daemon("h1").unwrap();
    let status = call("status");
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(MAX_WAIT).unwrap();
    assert!(format!("{:#}", status.unwrap_err()).contains("cannot reach the daemon"));
    assert_eq!(added["cniVersion"], "1.1.0");
}
