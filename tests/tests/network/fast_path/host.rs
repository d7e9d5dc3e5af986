//! The fast path beside the host's firewall and the filters of others, and what it leaves behind.

use overlay_netns_harness::timing::within;
use overlay_netns_harness::wait_for;
use std::time::{Duration, Instant};

use crate::fast_path::pair::{MESSAGE, Protocol, hears, receive};
use crate::fast_path::site;
use crate::fast_path::{BOTH, LIMIT, MOMENT};

/// Results of a filter: the next one decides, the packet passes without the others, or it is dropped (tc-bpf(8)).
const NEXT: u32 = u32::MAX;
const PASS: u32 = 0;
const DROP: u32 = 2;

/// The command that gives `eth0` somebody else's filter, with this result for frames of more than 1,000 bytes.
fn foreign_filter(result: u32) -> String {
    let program = format!("4,128 0 0 0,37 0 1 1000,6 0 0 {result},6 0 0 {NEXT}");
    format!("tc filter add dev eth0 ingress priority 10 bpf da bytecode '{program}'")
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn drop_rule_that_is_added_to_the_firewall_stops_a_flow_in_the_kernel() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let add = |rule: &str| {
        let chain = format!("chain in {{ type filter hook input priority 0; {rule}; }}");
        site.for_now("h2", &format!("nft 'table inet wall {{ {chain}; }}'"), "nft delete table inet wall")
    };
    {
        let pair = site.carried_pair(Protocol::Udp);
        // The first counter is for the flow's messages, behind two IPv4 headers and that of UDP. The second is for probes.
        let tunnel = "ip saddr 192.0.2.1 ip protocol 4";
        let _wall = add(&format!("{tunnel} ip length {} counter drop; {tunnel} counter drop", 48 + MESSAGE));
        let added = Instant::now();
        let is_dropped_as = |number: u32| {
            let message = pair.say(&pair.client).unwrap();
            let is_counted = || {
                let table = site.sh("h2", "nft list table inet wall");
                table.lines().any(|rule| rule.contains("length") && rule.contains(&format!("packets {number} ")))
            };
            let fate = || {
                if hears(&pair.server, message, Duration::ZERO) { Some(false) } else { is_counted().then_some(true) }
            };
            wait_for("a message to arrive or to be dropped", LIMIT, fate).unwrap().0
        };
        let (took, _) = wait_for("the flow to stop", LIMIT, || {
            // The answers keep the flow from being taken out for silence.
            assert!(pair.back(LIMIT));
            let sent = added.elapsed();
            is_dropped_as(1).then_some(sent)
        })
        .unwrap();
        // Without word of the change, the flow would go on for up to 3 s, until the last probe has lapsed.
        within("a new rule to take hold", Duration::from_secs(1), took);
        // This gives a review the time to put the flow back.
        assert_eq!(receive(&pair.server, MOMENT), None);
        assert!(is_dropped_as(2), "the flow is back");
    }
    site.await_peers("ipip");
    let pair = site.carried_pair(Protocol::Udp);
    let _harmless = add("tcp dport 9 drop");
    site.await_kernel(BOTH, &pair);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn removed_filters_are_put_back_and_the_flow_goes_on_meanwhile() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    for host in BOTH {
        assert_eq!(site.filters(host).matches("overlay-fast:overlay0:").count(), 2);
    }
    site.sh("h1", "tc filter del dev overlay0 egress");
    site.sh("h2", "tc qdisc del dev eth0 clsact");
    (0..20).for_each(|_| pair.exchange());
    site.await_kernel(BOTH, &pair);
    for host in BOTH {
        assert_eq!(site.filters(host).matches("overlay-fast:overlay0:").count(), 2);
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn filter_of_somebody_else_in_front_has_the_first_word() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let pair = site.carried_pair(Protocol::Udp);
    for (result, timeout, arrives) in [(DROP, MOMENT, false), (PASS, LIMIT, true)] {
        let _filter = site.for_now("h2", &foreign_filter(result), "tc filter del dev eth0 ingress priority 10");
        site.await_kernel(BOTH, &pair);
        let before = site.carried("h2");
        pair.client.send(&[7; 1200]).unwrap();
        site.flush();
        assert_eq!(receive(&pair.server, timeout).is_some(), arrives, "result {result}");
        assert_eq!(site.carried("h2"), before, "result {result}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn leaving_and_removing_the_plumbing_leave_only_the_filters_of_others() {
    let Some(site) = site::certified("fastleave") else { return };
    let remove = "plumbing remove --config /run/overlay/overlayd.toml";
    let _pair = site.carried_pair(Protocol::Udp);
    assert!(BOTH.iter().all(|host| site.filters(host).contains("overlay-fast")));
    site.sh("h2", &foreign_filter(NEXT));

    site.lab.stop_daemon("h1").unwrap();
    assert!(site.filters("h1").contains("overlay-fast"), "filters outlive the daemon");
    site.ctl("h1", remove);
    let left = site.filters("h1");
    assert!(!left.contains("overlay-fast") && !left.contains("clsact"), "{left}");

    site.ctl("h2", "leave");
    let is_in_standby = || site.lab.ctl("h2", &["status"]).unwrap().status.code() == Some(8);
    wait_for("h2 to be in standby", LIMIT, || is_in_standby().then_some(())).unwrap();
    let left = site.filters("h2");
    assert!(!left.contains("overlay-fast") && left.contains("bytecode"), "{left}");
}
