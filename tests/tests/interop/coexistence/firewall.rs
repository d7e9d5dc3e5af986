//! The host's own firewall: one that admits answers only, and one that is saved and loaded at the next boot.

use super::*;
use overlay_netns_harness::nft;
use overlay_tests::{Certified, Conversation, Echo};

/// What `ufw default deny incoming` comes to.
const UFW: &str = "table inet filter {
    chain ufw-before-input { iifname lo accept; ct state related,established accept; meta l4proto ipv6-icmp accept; }
    chain INPUT { type filter hook input priority 0; policy drop; jump ufw-before-input; }
}
";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_admits_answers_only_joins_and_names_its_firewall_when_a_member_is_silent() {
    if !can_make_namespaces("cxufw") {
        return;
    }
    let cluster = Certified::standby(&lab_name("cxufw"), Binaries::for_tests().unwrap(), 2).unwrap();
    cluster.lab.expect_problems(&["INPUT_DROPPED"]);
    let h2 = cluster.lab.view("h2").unwrap();
    nft(h2.namespace(), UFW).unwrap();
    cluster.init("h1").unwrap();
    cluster.join("h2", "h1").unwrap();
    cluster.lab.wait_ready(LIMIT).unwrap();
    cluster.lab.ctl_ok("h2", &["ping", "h1"]).unwrap();
    let named = || cluster.status("h2").unwrap().problems.into_iter().find(|problem| problem.code == "INPUT_DROPPED");
    assert_eq!(named(), None);
    cluster.lab.stop_daemon("h1").unwrap();
    assert_eq!(wait_for("status to name the firewall", LIMIT, named).unwrap().0.next, "ufw allow 51821/udp");
    let said = String::from_utf8(cluster.lab.ctl("h2", &["doctor"]).unwrap().stdout).unwrap();
    assert!(said.contains("fix:     ufw allow 51821/udp") && !said.contains("\"wireguard\""), "{said}");
}

/// Rules of every form that the table between a host and its containers has.
const RULES: [&str; 5] = [
    "allow tcp/22 from any to any name ssh",
    "allow udp/5000-5010 from 10.42.0.0/16 to 10.42.1.1 log",
    "reject tcp/80,443,8000-8010 from fd42::/48 to any",
    "deny udp/9 from host:h1 to any",
    "allow icmp from any to any",
];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn saved_ruleset_loads_without_our_devices_and_a_daemon_starts_over_it() {
    let Some(overlay) = start("cxsave", |cluster| cluster.rules = RULES.map(str::to_owned).to_vec()) else { return };
    let (lab, h1) = (&overlay.lab, overlay.lab.view("h1").unwrap());
    lab.expect_problems(&["BRIDGE_UNFILTERED", "FORWARD_DROPPED"]);
    let (first, bridged) = (overlay.container("h1c1"), lab.add_namespace("bridged").unwrap());
    sh(
        &h1,
        "nft add table inet mine; ip link add vms type bridge; ip tuntap add vm mode tap; ip link set vm master vms",
    );
    for line in [
        "network create lan --mode bridge".to_owned(),
        format!("endpoint add --netns {} --network lan", bridged.namespace()),
        format!("nat publish 8080 {}:80", first.view.namespace()),
        "service add web -p 80:8080".to_owned(),
    ] {
        ctl(&overlay, "h1", &line);
    }
    let mut saved = String::new();
    until("all tables", || {
        saved = sh(&h1, "nft list ruleset");
        ["table bridge overlay", "table netdev", "\"vms\"", "8080"].iter().all(|part| saved.contains(part))
    });
    let absent = "table netdev t { chain c { type filter hook ingress device absent priority 0; }; }\n";
    if nft(lab.add_namespace("probe").unwrap().namespace(), absent).is_err() {
        // On such a kernel a host that loads a saved ruleset has no netdev table of ours.
        saved = saved.split_inclusive("\n}\n").filter(|table| !table.starts_with("table netdev")).collect();
    }
    assert!(!saved.contains("invalid type"), "{saved}");
    nft(lab.add_namespace("booted").unwrap().namespace(), &saved).unwrap();

    lab.stop_daemon("h1").unwrap();
    sh(&h1, "nft flush ruleset; ip link del group 42; ip link del overlay0; ip link del vms");
    nft(h1.namespace(), &saved).unwrap();
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(LIMIT).unwrap();
    let now = sh(&h1, "nft list ruleset");
    for stale in ["table bridge", "table netdev", "\"vms\"", &first.v4.to_string()] {
        assert!(!now.contains(stale), "{stale}: {now}");
    }
    assert!(now.contains("table inet mine"));
    assert_eq!(problems(&overlay, "h1", "PLUMBING"), []);

    let fresh = lab.add_container("h1", "fresh").unwrap();
    until("the shortcut", || sh(&h1, "nft list tables").contains("netdev"));
    // Only the shortcut gets these packets past the forward chain.
    sh(
        &h1,
        "nft 'add chain inet mine f { type filter hook forward priority 0; }; add rule inet mine f meta l4proto tcp drop'",
    );
    for address in [IpAddr::V4(fresh.v4), IpAddr::V6(fresh.v6)] {
        let echo = Echo::start(fresh.view.namespace(), (address, 7000).into()).unwrap();
        let from = overlay.container("h2c1").view.namespace();
        Conversation::open(from, echo.address(), LIMIT).unwrap().exchange(LIMIT).unwrap();
    }
}
