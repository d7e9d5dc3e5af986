//! The static plugin on a node that has nothing else: no C library, no shell and no `ip`.

use std::io::Write as _;
use std::process::{Output, Stdio};

use super::*;

/// Enters the root directory `$1`, which gets the host's `/proc` and `/run`, and runs the program `$2` there.
const ENTER: &str = r#"mount --rbind /proc "$1/proc" && mount --rbind /run "$1/run" && exec chroot "$1" "$2""#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn pod_lives_from_add_to_del_in_a_root_that_holds_only_the_plugin() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let root = tempfile::tempdir().unwrap();
    ["proc", "run"].iter().for_each(|name| std::fs::create_dir(root.path().join(name)).unwrap());
    let dynamic = overlay.lab.binary("overlay-cni").unwrap();
    std::fs::copy(format!("{dynamic}-static"), root.path().join("static")).unwrap();
    std::fs::copy(dynamic, root.path().join("dynamic")).unwrap();
    let view = overlay.lab.add_namespace("bare").unwrap();
    let run = |program: &str, verb: &str, config: &Value| -> Output {
        let words = ["unshare", "--mount", "sh", "-c", ENTER, "sh", root.path().to_str().unwrap(), program];
        let mut command = overlay.lab.command("h1", &words).unwrap();
        command.env("CNI_COMMAND", verb).env("CNI_CONTAINERID", "bare").env("CNI_IFNAME", "eth0");
        command.env("CNI_NETNS", format!("/run/netns/{}", view.namespace()));
        command.env("CNI_ARGS", format!("K8S_POD_NAMESPACE=shop;K8S_POD_NAME={}", "x".repeat(253)));
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _ = child.stdin.take().unwrap().write_all(config.to_string().as_bytes());
        child.wait_with_output().unwrap()
    };
    let call = |verb: &str, config: &Value| -> Value {
        let output = run("/static", verb, config);
        assert!(output.status.success(), "{verb}: {output:?}");
        serde_json::from_slice(&output.stdout).unwrap_or_default()
    };
    let mut config = json!({ "cniVersion": "1.0.0", "name": "overlay", "type": "overlay-cni", "kubernetes": true });
    assert_eq!(run("/dynamic", "VERSION", &config).status.code(), Some(127), "the root has no loader");

    let loopback = json!({ "cniVersion": "0.3.1", "name": "cni-loopback", "type": "loopback" });
    assert_eq!(call("ADD", &loopback)["ips"][0], json!({ "version": "4", "interface": 0, "address": "127.0.0.1/8" }));
    config["prevResult"] = call("ADD", &config);
    let other = overlay.container("h2c1");
    for there in [other.v4.to_string(), other.v6.to_string()] {
        assert!(ping(&view, "-c 1 -W 30", &there).unwrap().is_lossless(), "{there}");
    }
    let labels = endpoints(&overlay, "h1").into_iter().find(|one| one.name.starts_with("bare-")).unwrap().labels;
    assert_eq!((labels["K8S_POD_NAMESPACE"].as_str(), labels["K8S_POD_NAME"].len()), ("shop", 63));
    call("CHECK", &config);
    call("DEL", &config);
    call("DEL", &loopback);
    assert!(!run_in(&view, &["ip", "link"]).unwrap().contains("eth0"));
    assert!(endpoints(&overlay, "h1").iter().all(|one| !one.name.starts_with("bare-")));
}
