//! Whatever fails, podman says why within 3 s and nothing is left.

use super::*;
use overlay_netns_harness::timing::{is_quiet, within};
use serde_json::json;
use std::time::Instant;

const PROMISED: Duration = Duration::from_secs(3);
const RUN: &str = "podman run --rm --network front -p 8080:80 box true";

/// The best of three, because a machine that runs other tests may hold up podman itself.
#[track_caller]
fn refused_in_time(host: &Host, script: &str, words: &str) {
    let mut best = Duration::MAX;
    let is_in_time = |_| {
        let begun = Instant::now();
        host.refused(script, words);
        best = best.min(begun.elapsed());
        best < PROMISED
    };
    let _ = (0..3).any(is_in_time);
    within(script, PROMISED, best);
}

/// How the daemon goes away and comes back, and what podman says meanwhile.
const ABSENCES: [(&str, &str, &str); 2] = [
    ("systemctl stop overlayd", "systemctl start overlayd", "NOT_RUNNING"),
    ("systemctl kill -s STOP overlayd", "systemctl kill -s CONT overlayd", "TIMEOUT"),
];

/// Commands that need the daemon. With a user namespace, podman tears down what was never set up.
fn starts() -> [String; 3] {
    [
        RUN.into(),
        RUN.replace("--rm", "--rm --uidmap 0:200000:65536"),
        "podman network create --driver overlayd back".into(),
    ]
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_is_down_or_hung_fails_a_start_in_time() {
    if !is_quiet("the plugin waits 2.5 of the 3 s, and podman needs most of the rest") {
        return;
    }
    let Some(hosts) = start("pmtime", 1) else { return };
    let h1 = &hosts.machines[0];
    for (away, back, words) in ABSENCES {
        h1.sh(away);
        starts().iter().for_each(|script| refused_in_time(h1, script, words));
        h1.sh(back);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_is_down_or_hung_fails_a_start_and_holds_up_no_end() {
    let Some(hosts) = start("pmdown", 1) else { return };
    let h1 = &hosts.machines[0];
    for (away, back, words) in ABSENCES {
        h1.run("ends", "--network front --ip 10.42.0.250 -p 8081:80");
        h1.run("stays", "--network front");
        h1.sh(away);
        starts().iter().for_each(|script| drop(h1.refused(script, words)));
        assert_eq!(h1.sh("podman rm -f ends 2>&1"), "ends");
        h1.sh(back);
        // Address and port are free at once.
        h1.run("again", "--network front --ip 10.42.0.250 -p 8081:80");
        assert_eq!(h1.answers("stays", "again"), "again");
        assert!(!h1.sh("overlayctl network list").contains("back"));
        h1.sh("podman rm -af");
        h1.is_clean();
    }
    // A reload without the daemon leaves the container without a link; the next one brings it back.
    h1.run("web", "--network front -p 8080:80");
    let before = h1.addresses("web", "front");
    h1.refused("systemctl stop overlayd; podman network reload web", "NOT_RUNNING");
    h1.sh("systemctl start overlayd; podman network reload web; fetch 127.0.0.1:8080");
    assert_eq!(h1.addresses("web", "front"), before);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn second_container_that_asks_for_an_address_is_told_who_has_it() {
    let Some(hosts) = start("pmtwice", 1) else { return };
    let h1 = &hosts.machines[0];
    h1.sh("podman network create --driver overlayd back");
    h1.run("first", "--network front --ip 10.42.0.250");
    let holder = h1.sh("podman inspect -f '{{.Id}}' first");
    for networks in ["front:ip=10.42.0.250", "back --network front:ip=10.42.0.250"] {
        refused_in_time(h1, &format!("podman run --rm -p 8080:80 --network {networks} box true"), &holder[..12]);
    }
    assert_eq!(first_word(&h1.sh("podman run --rm --network front box fetch 10.42.0.250")), "first");
    // Of many at once, one gets it.
    h1.sh("for n in 1 2 3 4 5 6; do podman run -d --network front --ip 10.42.0.249 box 2>/dev/null & done; wait");
    assert_eq!(h1.sh("podman ps -q | wc -l"), "2");
    h1.sh("podman rm -af");
    h1.is_clean();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn namespace_that_has_vanished_is_named_and_leaves_nothing() {
    let Some(hosts) = start("pmgone", 1) else { return };
    let h1 = &hosts.machines[0];
    let call = json!({
        "container_id": "c1", "container_name": "c1", "network": { "name": "front" },
        "network_options": { "interface_name": "eth0" },
        "port_mappings": [{ "host_ip": "", "host_port": 8080, "container_port": 80, "range": 1, "protocol": "tcp" }],
    });
    let plugin = |words: &str| format!("echo '{call}' | /usr/local/libexec/netavark/overlayd {words} >&2");
    // Its file is gone, or is not a namespace any more.
    refused_in_time(h1, &plugin("setup /run/netns/none"), r#"{"error":"no network namespace at /run/netns/none"#);
    refused_in_time(h1, &format!("touch /run/bare; {}", plugin("setup /run/bare")), "namespace still exists");
    h1.is_clean();
    h1.sh(&format!("ip netns add c1; {}; ip netns del c1", plugin("setup /run/netns/c1")));
    h1.sh(&[plugin("teardown /run/netns/c1"), plugin("teardown /run/netns/c1")].join("; "));
    h1.is_clean();

    // netavark does not call the plugin for a namespace that is gone.
    h1.run("web", "--network front --ip 10.42.0.250 -p 8080:80");
    h1.sh("umount $(podman inspect -f '{{.NetworkSettings.SandboxKey}}' web); podman rm -f web || podman rm -f web");
    h1.until("podman run --rm --network front --ip 10.42.0.250 -p 8080:80 box true");
    h1.is_clean();
}
