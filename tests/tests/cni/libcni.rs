//! The list that `overlayctl plugin cni install` writes, as today's libcni reads it: by its own `cnitool`.

use anyhow::Result;
use overlay_netns_harness::{packages, ping, run};
use overlay_tests::can_have;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::overlay;

/// The release of libcni.
const VERSION: &str = "v1.3.0";

/// The oldest minor release of Go 1 that builds it. Debian 12 has 1.19.
const OLDEST_GO: u32 = 21;
/// The release of Go for machines without a recent one.
const GO: &str = "1.24.13";

/// The machine's Go if it is new enough, or else that of conda-forge.
fn go() -> Result<PathBuf> {
    let version = run(Command::new("go").args(["env", "GOVERSION"])).unwrap_or_default();
    let minor = version.trim().split('.').nth(1).and_then(|minor| minor.parse::<u32>().ok());
    if minor.is_some_and(|minor| minor >= OLDEST_GO) { Ok("go".into()) } else { packages::conda_program("go", GO) }
}

/// Builds `cnitool`, once.
fn cnitool() -> Result<PathBuf> {
    let root = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cnitool-{VERSION}"));
    let program = root.join("cnitool");
    if !program.is_file() {
        let module = format!("github.com/containernetworking/cni/cnitool@{VERSION}");
        run(Command::new(go()?)
            .args(["install", &module])
            .env("GOBIN", &root)
            .env("CGO_ENABLED", "0")
            .env_remove("GOROOT"))?;
    }
    Ok(program)
}

#[test]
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
    assert!(ping(&view, "-c 1 -W 5", &there).is_ok_and(|report| report.is_lossless()), "the link was collected");
    call("check").unwrap();
    call("status").unwrap();
    call("del").unwrap();
    overlay.lab.kill_daemon("h1").unwrap();
    let status = call("status");
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(Duration::from_secs(20)).unwrap();
    assert!(format!("{:#}", status.unwrap_err()).contains("cannot reach the daemon"));
    assert_eq!(added["cniVersion"], "1.1.0");
}
