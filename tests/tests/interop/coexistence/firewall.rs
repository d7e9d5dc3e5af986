//! The host's own firewall: its rules apply, and it can be saved, loaded and restarted.

use super::*;
use overlay_netns_harness::nft;
use overlay_tests::refusal::Denial;
use overlay_tests::{Certified, Conversation, Echo, can_use};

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
    for address in [IpAddr::V4(fresh.v4), IpAddr::V6(fresh.v6)] {
        let echo = Echo::start(fresh.view.namespace(), (address, 7000).into()).unwrap();
        let from = overlay.container("h2c1").view.namespace();
        Conversation::open(from, echo.address(), LIMIT).unwrap().exchange(LIMIT).unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn owners_rule_applies_to_containers_packets_and_the_shortcut_returns_without_it() {
    let Some(overlay) = start("cxowner", |_| {}) else { return };
    let (h1, client) = (overlay.lab.view("h1").unwrap(), overlay.container("h1c1"));
    let database = overlay.lab.add_container("h1", "database").unwrap();
    let [closed, open] =
        [5432, 80].map(|port| Echo::start(database.view.namespace(), (database.v4, port).into()).unwrap());
    let has_shortcut = || sh(&h1, "nft list tables").contains("netdev");
    until("the shortcut", has_shortcut);

    sh(&h1, "nft 'table inet mine { chain ban { }; chain f { type filter hook forward priority 0; jump ban; }; }'");
    sh(&h1, &format!("nft add rule inet mine ban ip daddr {} tcp dport 5432 counter drop", database.v4));
    until("the shortcut to go", || !has_shortcut());

    Denial::in_kernel(&h1, "inet mine", &["drop"]).of_connection(client.view.namespace(), closed.address()).unwrap();
    Conversation::open(client.view.namespace(), open.address(), LIMIT).unwrap().exchange(LIMIT).unwrap();
    let reason = overlay.status("h1").unwrap().fast_path.unwrap().reason.unwrap_or_default();
    assert!(reason.contains("tcp dport 5432 drop` in chain ban of table inet mine"), "{reason}");

    sh(&h1, "nft 'flush chain inet mine ban; add rule inet mine ban iifname eth7 drop'");
    until("the shortcut to return", has_shortcut);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_that_admit_the_overlay_move_behind_a_ban_that_the_owner_appends() {
    if !can_use("cxlast", &[("command -v iptables-nft", "iptables")]) {
        return;
    }
    let Some(overlay) = start("cxlast", |_| {}) else { return };
    let h1 = overlay.lab.view("h1").unwrap();
    // As `doctor --fix` and `setup` of 0.6.0 wrote them.
    sh(
        &h1,
        r#"nft 'table inet mine { chain f { type filter hook forward priority 0;
             iifname overlay0 accept comment "overlayd"; oifname overlay0 accept comment "overlayd"; ip saddr 192.0.2.9 drop; reject; }; }'
           for side in -i -o; do iptables-nft -A FORWARD $side overlay0 -m comment --comment overlayd -j ACCEPT; done
           iptables-nft -A FORWARD -s 192.0.2.9 -j DROP; iptables-nft -P FORWARD DROP"#,
    );

    for (listing, last) in [("nft list chain inet mine f", "reject"), ("iptables-nft -S FORWARD", "overlayd")] {
        let mut rules = String::new();
        until(&format!("the ban to come first in `{listing}`"), || {
            rules = sh(&h1, listing);
            rules.find("192.0.2.9") < rules.find("overlayd")
        });
        assert!(rules.matches("overlayd").count() == 2 && rules.rfind(last) >= rules.rfind("overlayd"), "{rules}");
    }
    wait_reaches(&overlay.container("h1c1").view, &overlay.container("h2c1").v4.to_string());
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn restarts_of_the_firewall_open_nothing_whether_the_daemon_runs_or_not() {
    let Some(overlay) = start("cxflush", |_| {}) else { return };
    let (lab, h1, container) = (&overlay.lab, overlay.lab.view("h1").unwrap(), overlay.container("h1c1"));
    let (machine, stranger) = (plug(&overlay, "h1"), lab.switch());
    let underlay = lab.host("h1").unwrap().underlay_v4();
    sh(&stranger, &format!("ip route add 192.168.7.0/24 via {underlay}; ip route add 10.42.1.0/24 via {underlay}"));
    let listen = |view: &View| udp_socket(view.namespace(), ([0, 0, 0, 0], 7000).into()).unwrap();
    let receivers = [&h1, &machine, &container.view].map(listen);
    let sender = |view: &View| udp_socket(view.namespace(), ([0, 0, 0, 0], 0).into()).unwrap();
    let ways = [
        (sender(&container.view), IpAddr::from(underlay)),
        (sender(&container.view), [10, 42, 1, 1].into()),
        (sender(&stranger), MACHINE[0].parse().unwrap()),
        (sender(&stranger), container.v4.into()),
    ];
    let scan = || ways.iter().for_each(|(socket, to)| drop(socket.send_to(b"scan", (*to, 7000))));
    let restart_while_scanning = || {
        std::thread::scope(|scope| {
            // Debian's unit flushes when it stops, and its file does so again.
            let restart = scope.spawn(|| {
                sh(&h1, "nft flush ruleset; sleep 0.05; nft 'flush ruleset; add table inet filter'; sleep 1.2")
            });
            while !restart.is_finished() {
                scan();
                std::thread::sleep(Duration::from_millis(1));
            }
        });
    };
    until("the policies", || sh(&h1, "ip xfrm policy").contains("dir fwd"));

    (0..3).for_each(|_| restart_while_scanning());
    wait_reaches(&container.view, &overlay.container("h2c1").v4.to_string());
    lab.stop_daemon("h1").unwrap();
    restart_while_scanning();
    assert_eq!(receivers.each_ref().map(has_arrived), [false; 3]);

    // The control.
    sh(&h1, "ip xfrm policy flush; tc qdisc del dev $(ls /proc/sys/net/ipv4/conf | grep -E '^ov[0-9a-f]{10}') clsact");
    until("the scan to arrive", || {
        scan();
        receivers[..2].iter().all(has_arrived)
    });
    lab.start_daemon("h1").unwrap();
    lab.wait_ready(LIMIT).unwrap();
}
