//! The fields that the tables take from this node's Node: its addresses, and the zone that hints are compared with.

use super::*;

fn node_port_ranges(changes: Option<TableChanges>) -> Value {
    json!(changes)["cluster"]["node_port_ranges"].clone()
}

#[test]
fn node_ports_follow_the_addresses_of_the_node_and_outlast_it() {
    let mut store = store(&[], &[]);
    assert_eq!(node_port_ranges(store.take_whole()), json!(["192.0.2.1/32"]));
    let addresses = json!([
        {"type": "InternalIP", "address": "2001:db8::1"},
        {"type": "InternalIP", "address": "127.0.0.1"},
        {"type": "ExternalIP", "address": "203.0.113.1"},
        {"type": "Hostname", "address": "192.0.2.9"},
    ]);
    store.update_node(one::<Node>(&with(node(""), &["status", "addresses"], addresses)));
    assert_eq!(node_port_ranges(store.take_difference()), json!(["203.0.113.1/32", "2001:db8::1/128"]));
    store.update_node(RecordUpdate::One("n1".to_owned(), None));
    assert_eq!((store.take_difference(), store.node_port_ranges().len()), (None, 2));
}

#[test]
fn setting_replaces_the_addresses_of_the_node() {
    let mut store = store(&[], &[]);
    store.declare_node_port_ranges(&["198.51.100.0/24".parse().unwrap()]);
    assert_eq!(node_port_ranges(store.take_whole()), json!(["198.51.100.0/24"]));
    store.update_node(one::<Node>(&node("192.0.2.2")));
    let cluster = store.take_difference().unwrap().cluster.unwrap();
    assert_eq!(json!([cluster.node_port_ranges, cluster.underlay]), json!([["198.51.100.0/24"], ["192.0.2.2"]]));
}

#[test]
fn node_is_leaving_once_it_is_tainted_being_deleted_or_gone() {
    let is_leaving = |objects: &[Value]| {
        let mut store = store(&[], &[]);
        store.update_node(all::<Node>(objects));
        store.is_node_leaving()
    };
    let tainted = |key| with(node(""), &["spec", "taints"], json!([{"key": key, "effect": "NoSchedule"}]));
    assert!(!is_leaving(&[tainted("node.kubernetes.io/unschedulable")]));
    assert!(is_leaving(&[tainted("ToBeDeletedByClusterAutoscaler")]) && is_leaving(&[]));
    assert!(is_leaving(&[with(node(""), &["metadata", "deletionTimestamp"], json!("2026-01-01T00:00:00Z"))]));
}

#[test]
fn hints_are_seen_from_this_node_and_follow_its_zone() {
    let endpoints = json!([
        {"addresses": ["127.0.0.1"], "hints": {"forZones": [{"name": "b"}]}},
        {"addresses": ["10.42.0.5"], "hints": {"forZones": [{"name": "a"}], "forNodes": [{"name": "n1"}]}},
        {"addresses": ["10.42.1.5"], "hints": {"forZones": [{"name": "a"}, {"name": "b"}], "forNodes": [{"name": "n2"}]}},
        {"addresses": ["10.42.2.5"], "hints": {"forZones": []}},
    ]);
    let mut store = store(&[], &[with(slice("web", &[]), &["endpoints"], endpoints), slice("db", &["10.42.0.6"])]);
    let hints = |changes: &TableChanges| {
        json!(changes.slices["shop/web-1"].iter().flat_map(|it| &it.endpoints).map(|it| it.hints).collect::<Vec<_>>())
    };
    let expected = |first, second| json!([{"node": "here", "zone": first}, {"node": "elsewhere", "zone": second}, {}]);
    assert_eq!(hints(&store.take_whole().unwrap()), expected("elsewhere", "elsewhere"));
    for (zone, first) in [("a", "here"), ("b", "elsewhere")] {
        let path = ["metadata", "labels", "topology.kubernetes.io/zone"];
        store.update_node(one::<Node>(&with(node("192.0.2.1"), &path, json!(zone))));
        let changes = store.take_difference().unwrap();
        assert_eq!((hints(&changes), changes.slices.len()), (expected(first, "here"), 1));
    }
}

#[test]
fn label_excludes_the_node_from_load_balancers_whatever_its_value() {
    let mut store = store(&[], &[]);
    assert!(!store.take_whole().unwrap().cluster.unwrap().is_excluded);
    let path = ["metadata", "labels", "node.kubernetes.io/exclude-from-external-load-balancers"];
    store.update_node(one::<Node>(&with(node("192.0.2.1"), &path, json!(""))));
    assert!(store.take_difference().unwrap().cluster.unwrap().is_excluded);
}
