//! Tests of the whole module in throw-away network namespaces; they need root and skip loudly without it.

mod bridged;
mod flush;
pub(crate) mod host;
mod namespaces;
mod other_firewall;
pub(crate) mod pod_policy;
mod projects;
mod restart;
mod returning;
mod shortcut;
mod stored_state;

use std::collections::BTreeSet;
use std::path::Path;

use super::*;
use crate::desired::VethAttachment;
pub(crate) use host::config;

#[test]
fn learned_prefix_inside_the_pool_or_announced_here_adds_no_route() {
    let config = config(Path::new("/nowhere"));
    let learned = LearnedRoutes {
        remote: vec![
            "10.42.2.0/24".parse().unwrap(),
            "192.168.7.0/24".parse().unwrap(),
            "192.168.9.0/24".parse().unwrap(),
        ],
        announced: vec!["192.168.9.0/24".parse().unwrap()],
        ..LearnedRoutes::default()
    };
    let found: Vec<String> = desired::overlay_destinations(&config, &learned).iter().map(ToString::to_string).collect();
    assert_eq!(found, ["10.42.0.0/16", "192.168.7.0/24", "fd42::/48"]);
}

#[test]
fn default_route_of_a_peer_is_for_containers_and_not_for_the_host() {
    let config = config(Path::new("/nowhere"));
    let remote: Vec<Prefix> =
        ["0.0.0.0/0", "128.0.0.0/1", "::/0", "2000::/3", "10.99.0.0/24"].map(|text| text.parse().unwrap()).to_vec();
    let learned = LearnedRoutes { remote, ..LearnedRoutes::default() };
    let routes = desired::routes(&config, &learned, &[], 7);
    let of_table = |table: u32| -> Vec<String> {
        routes.keys().filter(|key| key.table == table).map(|key| key.destination.to_string()).collect()
    };
    assert_eq!(of_table(config.tables.overlay), ["10.42.0.0/16", "10.99.0.0/24", "fd42::/48"]);
    assert_eq!(of_table(config.tables.egress), ["0.0.0.0/0", "::/0"]);
}

#[test]
fn internal_networks_keep_the_services_whose_range_gave_way_to_a_network_of_the_host() {
    let config = config(Path::new("/nowhere"));
    let virtuals = ["10.96.0.0/16", "fd96::/112"].map(|text| text.parse::<Prefix>().unwrap());
    let rules = |free: &[Prefix]| -> Vec<String> {
        let learned = LearnedRoutes { virtuals: free.to_vec(), ..LearnedRoutes::default() };
        let script = tables::guard::script(&config, &learned, &virtuals, &[], &BTreeSet::new());
        let rules = script
            .lines()
            .filter_map(|line| line.trim().strip_prefix("iifname @internal ")?.split_once(" counter drop"));
        rules.map(|(outside, _)| outside.to_owned()).collect()
    };
    assert_eq!(rules(&virtuals), ["ip daddr != @overlay4", "ip6 daddr != @overlay6"]);
    let expected = [
        "ip daddr != @overlay4 fib daddr type local",
        "ip daddr != @overlay4 ip daddr != 10.96.0.0/16",
        "ip6 daddr != @overlay6",
    ];
    assert_eq!(rules(&virtuals[1..]), expected);
}

#[test]
fn containers_of_every_host_leave_the_overlay_with_the_host_s_address() {
    let translated = |masquerade| -> Vec<String> {
        let config = PlumbingConfig { masquerade, ..config(Path::new("/nowhere")) };
        let script = tables::guard::script(&config, &LearnedRoutes::default(), &[], &[], &BTreeSet::new());
        let rules = script.lines().filter_map(|line| line.trim().strip_suffix(" masquerade"));
        rules.map(str::to_owned).collect()
    };
    let announced = ["iifname \"overlay0\" ip daddr @behind4", "iifname \"overlay0\" ip6 daddr @behind6"];
    assert_eq!(translated(MasqueradeMode::On), [["ip saddr @overlay4", "ip6 saddr @overlay6"], announced].concat());
    assert_eq!(translated(MasqueradeMode::Off), [] as [&str; 0]);
}

#[test]
fn attachment_without_interface_has_no_route_but_its_prefix_is_unreachable() {
    let config = config(Path::new("/nowhere"));
    let attachment = VethAttachment {
        host_ifname: "ov1".into(),
        bridge: None,
        index: None,
        addresses: vec!["10.42.1.4".parse().unwrap()],
        siblings: vec!["10.42.1.9".parse().unwrap()],
        internal: true,
    };
    let routes = desired::routes(&config, &LearnedRoutes::default(), &[attachment], 7);
    let local = |target: desired::IpRouteTarget| -> Vec<String> {
        let to = routes.iter().filter(|(key, spec)| key.table == 1001 && spec.target == target);
        to.map(|(key, _)| key.destination.to_string()).collect()
    };
    assert_eq!(local(desired::IpRouteTarget::Unreachable), ["10.42.1.0/24", "fd42:0:0:1::/64"]);
    // Nobody has the service addresses, and the packet path knows for whom they stand.
    assert_eq!(local(desired::IpRouteTarget::Interface(7)), ["10.42.1.2/32", "fd42:0:0:1::2/128"]);
}

#[test]
fn overlay_of_one_family_has_no_rules_of_the_other() {
    let mut config = config(Path::new("/nowhere"));
    assert_eq!(desired::rules(&config).len(), 12);
    config.own_prefixes.truncate(1);
    config.pool.truncate(1);
    let rules = desired::rules(&config);
    assert_eq!(rules.len(), 6);
    assert!(rules.iter().all(|rule| rule.family == desired::IpFamily::V4));
}
