//! The budgets of NetworkPolicies.

use super::super::budget::policy_entries;
use super::*;
use crate::tables::limits::MAX_CLUSTER_ENTRIES;

fn named(key: &str, spec: Value) -> Value {
    let (namespace, name) = key.split_once('/').unwrap();
    json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec})
}

fn selector(values: usize) -> Value {
    let values = Vec::from_iter((0..values).map(|number| format!("{number:x}")));
    json!({"matchExpressions": [{"key": "a", "operator": "In", "values": values}]})
}

/// A policy of about `entries` entries, which are in its rule.
fn sized(key: &str, entries: usize) -> Value {
    named(key, json!({"podSelector": selector(1), "ingress": [{"from": [{"podSelector": selector(entries)}]}]}))
}

fn closed(tables: &PolicyTables) -> Vec<&str> {
    let closed = tables.policies.iter().filter(|(_, policy)| policy.ingress == Some(Vec::new()));
    closed.map(|(key, _)| key.as_str()).collect()
}

fn entries(tables: &PolicyTables) -> usize {
    tables.policies.values().map(|policy| policy_entries(policy)).sum()
}

fn follow(
    store: &mut PolicyStore,
    tables: &mut PolicyTables,
    update: WatchUpdate<overlay_wire::kubernetes::policy::KubernetesPolicy>,
) {
    store.update_network_policies(update);
    difference(store).into_iter().for_each(|chunk| tables.apply(chunk));
}

#[test]
fn ten_thousand_ordinary_policies_fit_one_namespace() {
    let (pods, ports) = (json!({"podSelector": {"matchLabels": {"app": "a"}}}), json!([{"port": 80}]));
    let rules = |side: &str| json!([{side: [pods], "ports": ports}]);
    let spec = json!({"podSelector": pods["podSelector"], "ingress": rules("from"), "egress": rules("to")});
    let mut store = store(&[], &Vec::from_iter((0..10_000).map(|at| named(&format!("a/{at}"), spec.clone()))));
    assert_eq!(entries(&whole(&mut store)), 100_000);
    assert!(whats(&store).is_empty());
}

#[test]
fn namespace_over_its_budget_loses_its_largest_policies_until_one_is_deleted() {
    let by_subject = named("a/subject", json!({"podSelector": selector(80_000), "ingress": [{}]}));
    let policies = [by_subject, sized("a/x", 70_000), sized("a/y", 70_000), sized("a/z", 70_000), sized("a/small", 1)];
    let mut store = store(&[], &policies);
    let mut tables = whole(&mut store);
    assert_eq!(closed(&tables), ["a/subject", "a/z"]);
    assert_eq!(["a/subject", "a/z"].map(|key| tables.policies[key].subject.pods.0.len()), [0, 1]);
    assert_eq!(whats(&store), ["NetworkPolicy a/subject allows nothing", "NetworkPolicy a/z allows nothing"]);
    follow(&mut store, &mut tables, gone("a/x", 11));
    assert_eq!(closed(&tables), ["a/subject"]);
    follow(&mut store, &mut tables, gone("a/y", 12));
    assert!(closed(&tables).is_empty() && whats(&store).is_empty());
}

#[test]
fn full_cluster_cuts_the_largest_namespaces_whatever_the_order_of_events() {
    let large = ["a/1", "a/2", "a/3", "b/1", "b/2", "b/3"].map(|key| sized(key, 60_000));
    let policies = [&large[..], &[sized("c/1", 70_000), sized("d/1", 1)]].concat();
    let expected = whole(&mut store(&[], &policies));
    assert_eq!(closed(&expected), ["a/3", "b/3"]);
    assert!(entries(&expected) <= MAX_CLUSTER_ENTRIES);
    for order in [policies.clone(), policies.into_iter().rev().collect()] {
        let mut store = store(&[], &[]);
        let mut tables = whole(&mut store);
        order.into_iter().for_each(|policy| follow(&mut store, &mut tables, one(policy)));
        assert!(tables == expected);
        follow(&mut store, &mut tables, gone("c/1", 11));
        assert!(closed(&tables).is_empty());
    }
}

#[test]
fn policies_that_are_too_many_even_closed_isolate_their_namespace_together() {
    let spec = json!({"podSelector": selector(63)});
    let mut policies = Vec::from_iter((0..3200).map(|at| named(&format!("a/{at}"), spec.clone())));
    policies.push(named("a/out", json!({"podSelector": selector(1), "policyTypes": ["Egress"]})));
    let tables = whole(&mut store(&[], &policies));
    assert!(tables.policies.keys().eq(["a/0", "a/out"]));
    assert_eq!(entries(&tables), 2);
}

#[test]
fn wide_port_ranges_count_more_and_a_rule_with_too_many_ports_is_closed() {
    let with_ports = |key, ports: Vec<Value>| named(key, json!({"podSelector": {}, "ingress": [{"ports": ports}]}));
    let single = |count: u16| Vec::from_iter((1..=count).map(|at| json!({"port": 2 * at})));
    let wide = with_ports("a/wide", vec![json!({"port": 1, "endPort": 65_535})]);
    let mut store = store(&[], &[with_ports("a/most", single(1024)), with_ports("a/more", single(1025)), wide]);
    let tables = whole(&mut store);
    assert_eq!(closed(&tables), ["a/more"]);
    assert_eq!(whats(&store), ["NetworkPolicy a/more allows nothing"]);
    assert_eq!(["a/most", "a/wide"].map(|key| policy_entries(&tables.policies[key])), [3 + 1024, 3 + 17]);
}

#[test]
fn policy_above_768_kib_is_closed() {
    // With its quotes and comma, a value of 60 characters takes 63 bytes.
    let padded = |bytes: usize| {
        let values = (0..bytes / 63).map(|number| format!("{number:060}")).chain(["x".repeat(1 + bytes % 63)]);
        let pods = json!({"matchExpressions": [{"key": "a", "operator": "In", "values": Vec::from_iter(values)}]});
        let policy = named("a/x", json!({"podSelector": {}, "ingress": [{"from": [{"podSelector": pods}]}]}));
        whole(&mut store(&[], &[policy]))
    };
    let bytes = |tables: &PolicyTables| json_bytes(&*tables.policies["a/x"]);
    let capacity = 768 * 1024 - bytes(&padded(0));
    assert_eq!(bytes(&padded(capacity)), 768 * 1024);
    assert_eq!(closed(&padded(capacity + 1)), ["a/x"]);
}
