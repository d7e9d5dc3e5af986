//! Packets that other programs have marked.

use super::*;
use overlay_netns_harness::nft;

/// NetBird, two uplinks, wg-quick, Tailscale, and Cilium, which has an identity in the upper half.
const MARKS: [u32; 10] = [0x1bd00, 0x100, 0x200, 0xca6c, 0x80000, 0x900, 0xb00, 0x4b07_0300, 0x4b07_0d00, 0x4b07_0f00];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn marked_packets_keep_their_route_and_their_tracking_also_after_an_upgrade() {
    let old = "[plumbing]\nmark_container = 0x100\nmark_socket = 0x200\n";
    let Some(overlay) = start("cxmark", |cluster| drop(cluster.extra.insert("h1".into(), old.into()))) else { return };
    let h1 = overlay.lab.view("h1").unwrap();
    plug(&overlay, "h1");
    overlay.lab.kill_daemon("h1").unwrap();
    sh(
        &h1,
        "for f in -4 -6; do ip $f rule del pref 110; ip $f rule add pref 110 fwmark 0x100/0x100 lookup 1003 proto 99; done",
    );
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(LIMIT).unwrap();
    let stateful = "table inet mine { chain in { type filter hook input priority 0; ct state invalid drop; }; }\n";
    nft(h1.namespace(), stateful).unwrap();
    for machine in MACHINE {
        wait_reaches(&overlay.container("h1c1").view, machine);
        for mark in MARKS {
            sh(&h1, &format!("ping -c 1 -W 30 -m {mark} {machine}"));
        }
    }
    for mark in MARKS {
        let forwarded = sh(&h1, &format!("ip route get 192.0.2.2 from {} iif lan0 mark {mark}", MACHINE[0]));
        assert!(forwarded.contains("dev eth0"), "{forwarded}");
    }
    // All but the daemon's own mark are led into the overlay.
    for (mark, to) in MARKS.into_iter().flat_map(|mark| ["10.42.2.4", "fd42:0:0:2::4"].map(|to| (mark, to))) {
        let route = sh(&h1, &format!("ip route get {to} mark {mark}"));
        assert_eq!(route.contains("dev overlay0 table 1002"), mark != 0x200, "{mark:#x}: {route}");
    }
}

/// Waits until both families have a conflict about this rule; returns what `status` advises.
fn advice_for(overlay: &Overlay, priority: u32) -> String {
    let named = || {
        let found = problems(overlay, "h1", "RULE_CONFLICT");
        (found.len() == 2 && found.iter().all(|problem| problem.what.contains(&format!("rule {priority} "))))
            .then_some(found)
    };
    let next = wait_for("status to name the rule", LIMIT, named).unwrap().0.remove(0).next;
    let said = doctor(overlay, "h1");
    assert!(
        said.lines().any(|line| line.contains("routing-rules") && line.contains(&format!("rule {priority} "))),
        "{said}"
    );
    next
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_of_others_that_take_our_packets_are_named_with_a_setting_that_helps() {
    let mut settings = "[plumbing]\n".to_owned();
    let Some(mut overlay) = start("cxrules", |cluster| drop(cluster.extra.insert("h1".into(), settings.clone())))
    else {
        return;
    };
    let (h1, far) = (overlay.lab.view("h1").unwrap(), overlay.container("h2c1").clone());
    // Packets that take the shortcut are not routed. A rule that may match them rules it out.
    sh(&h1, "nft 'table inet mine { chain f { type filter hook forward priority 0; tcp dport 9 drop; }; }'");
    until("the shortcut to go", || !sh(&h1, "nft list tables").contains("netdev"));
    let both = |script: &str| sh(&h1, &format!("for f in -4 -6; do {script}; done"));
    // Tailscale, an uplink for the daemon's packets, and a table without routes do no harm.
    both(
        "ip $f rule add pref 5210 fwmark 0x80000/0xff0000 unreachable; ip $f rule add pref 90 fwmark 0x200 lookup main
         ip $f rule add pref 91 lookup 77",
    );
    assert!(doctor(&overlay, "h1").contains("no routing rule of another program"));
    for (priority, rule) in [
        // Cilium's proxy.
        (9, "ip $f route add local default dev lo table 2004; ip $f rule add pref 9 fwmark 0x200/0xf00 lookup 2004"),
        // A VPN for all traffic but the daemon's. One that names no priority, like wg-quick, gets the one before ours.
        (99, "ip $f route add default dev eth0 table 51820; ip $f rule add pref 99 not fwmark 0x10 lookup 51820"),
    ] {
        both(rule);
        let advice = advice_for(&overlay, priority);
        assert!(misses(&overlay, "h1c1", far.v4.into()) && misses(&overlay, "h1c1", far.v6.into()), "{rule}");
        let setting = advice.rsplit_once("set ").unwrap().1.split(" under").next().unwrap();
        settings += &format!("{setting}\n");
        overlay.cluster.extra.insert("h1".into(), settings.clone());
        let host = overlay.lab.host("h1").unwrap();
        std::fs::write(host.path("/run/overlay/overlayd.toml"), overlay.cluster.text(&overlay.lab, host)).unwrap();
        overlay.lab.stop_daemon("h1").unwrap();
        overlay.lab.start_daemon("h1").unwrap();
        for to in [far.v4.to_string(), far.v6.to_string()] {
            wait_reaches(&overlay.container("h1c1").view, &to);
        }
        assert_eq!(problems(&overlay, "h1", "RULE_CONFLICT"), []);
    }
}
