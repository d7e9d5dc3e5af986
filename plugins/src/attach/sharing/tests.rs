//! Tests of the routes planned for a new link when the container already has others.

use overlay_control::api::NetworkHost;
use overlay_wire::gossip::NetworkMode;

use super::*;

/// An IPv4-only link, named after its network.
fn lease(network: &str) -> EndpointLease {
    EndpointLease {
        lease: 2,
        name: network.into(),
        host_interface: "ov0000000002".into(),
        peer_interface: "op2".into(),
        interface: network.into(),
        addresses: vec!["10.42.1.200".parse().unwrap()],
        gateways: vec!["10.42.1.1".parse().unwrap()],
        network: Some(network.to_owned()).filter(|name| name != "default"),
        on_link: Vec::new(),
        mtu: 1420,
        reserved_port: None,
        expires_ms: 1000,
    }
}

fn network(name: &str, internal: bool, blocks: &[&str]) -> NetworkInfo {
    let blocks = blocks.iter().map(|block| block.parse().unwrap()).collect();
    NetworkInfo {
        name: name.into(),
        mode: NetworkMode::Routed,
        internal,
        pool: Vec::new(),
        here: true,
        hosts: vec![NetworkHost { host: "h1".into(), blocks, wants: "routed".into() }],
        endpoints: Vec::new(),
        notes: Vec::new(),
    }
}

fn direct(to: &str, interface: &str) -> NamespaceRoute {
    NamespaceRoute::direct(to.parse().unwrap(), interface.to_owned())
}

fn default_route(interface: &str, metric: u32) -> NamespaceRoute {
    NamespaceRoute { gateway: "10.42.1.1".parse().ok(), metric, ..direct("0.0.0.0/0", interface) }
}

/// The plan for a new link beside others of ours, with these routes of IPv4.
fn plan(new: &str, others: &[&str], routes: &[NamespaceRoute]) -> RoutePlan {
    let found = ExistingState {
        other_defaults: OtherDefaultRoutes::AsFound,
        routes: routes.to_vec(),
        others: others.iter().map(|name| endpoint_of(&lease(name))).collect(),
        networks: vec![
            network("web", false, &["10.42.1.192/27", "fd42:0:0:1:ffff::/80"]),
            network("db", false, &["10.42.1.160/27"]),
            network("cellar", true, &["10.42.1.128/27"]),
        ],
        overlay: ["10.42.0.0/16", "fd42::/48", "10.96.0.0/16"].map(|text| text.parse().unwrap()).into(),
    };
    RoutePlan::from_existing(&lease(new), &found)
}

fn main_table(sharing: &RoutePlan) -> Vec<String> {
    sharing.changes.iter().map(NamespaceChange::to_string).filter(|command| !command.contains(" table ")).collect()
}

#[test]
fn two_links_get_the_same_routes_whichever_comes_first() {
    let expected = [
        "route replace 10.42.1.1/32 dev db scope link",
        "route replace 10.42.1.1/32 dev web scope link metric 1025",
        "route replace 0.0.0.0/0 via 10.42.1.1 dev db",
        "route replace 0.0.0.0/0 via 10.42.1.1 dev web metric 1025",
        "route replace 10.42.1.160/27 via 10.42.1.1 dev db metric 1025",
        "route replace 10.42.1.192/27 via 10.42.1.1 dev web metric 1025",
    ];
    for (first, second) in [("db", "web"), ("web", "db")] {
        let sharing = plan(second, &[first], &[default_route(first, 0)]);
        assert_eq!(main_table(&sharing), expected, "{first} first");
        assert_eq!(sharing.sources.len(), 2);
    }
}

#[test]
fn default_network_leads_and_an_internal_one_comes_last() {
    let sharing = plan("default", &["cellar", "db"], &[default_route("db", 0), default_route("cellar", 1025)]);
    let defaults: Vec<String> = main_table(&sharing).into_iter().filter(|line| line.contains("0.0.0.0/0")).collect();
    let expected = [
        "route replace 0.0.0.0/0 via 10.42.1.1 dev default",
        "route replace 0.0.0.0/0 via 10.42.1.1 dev db metric 1025",
        "route replace 0.0.0.0/0 via 10.42.1.1 dev cellar metric 1026",
    ];
    assert_eq!(defaults, expected);
}

#[test]
fn route_at_a_place_that_nobody_has_any_more_is_removed() {
    let sharing = plan("web", &["db"], &[default_route("db", 1026)]);
    assert_eq!(main_table(&sharing).last().unwrap(), "route del 0.0.0.0/0 dev db metric 1026");
}

#[test]
fn default_route_of_somebody_else_stays_and_the_overlay_is_reached_beside_it() {
    let into_tunnel = direct("0.0.0.0/0", "tun0");
    let by_gateway = NamespaceRoute { gateway: "172.17.0.1".parse().ok(), ..direct("0.0.0.0/0", "eth9") };
    for foreign in [by_gateway, into_tunnel] {
        let alone = plan("web", &[], std::slice::from_ref(&foreign));
        let expected = [
            "route replace 10.42.1.1/32 dev web scope link",
            "route replace 10.42.0.0/16 via 10.42.1.1 dev web",
            "route replace 10.96.0.0/16 via 10.42.1.1 dev web",
            "route replace 0.0.0.0/0 via 10.42.1.1 dev web metric 1025",
        ];
        assert_eq!(main_table(&alone), expected);
        assert_eq!(alone.sources.len(), 1);
        let second = plan("db", &["web"], &[foreign, default_route("web", 1025)]);
        for line in [
            "route replace 10.42.0.0/16 via 10.42.1.1 dev db",
            "route replace 10.42.0.0/16 via 10.42.1.1 dev web metric 1025",
            "route replace 0.0.0.0/0 via 10.42.1.1 dev db metric 1025",
            "route replace 0.0.0.0/0 via 10.42.1.1 dev web metric 1026",
        ] {
            assert!(main_table(&second).contains(&line.to_owned()), "{line}: {second:?}");
        }
    }
}

#[test]
fn neighbours_on_a_bridge_are_answered_without_the_gateway() {
    let (near, gateway) = (direct("10.42.1.160/27", "db"), direct("10.42.1.1/32", "db"));
    let sharing = plan("web", &["db"], &[default_route("db", 0), near, gateway]);
    let direct = sharing
        .changes
        .iter()
        .map(NamespaceChange::to_string)
        .filter(|line| line.contains(" table ") && !line.contains(" via "));
    assert_eq!(direct.collect::<Vec<_>>(), ["route replace 10.42.1.160/27 dev db scope link table 268435458"]);
}
