//! From objects, as JSON, to policy tables and problems.

mod budget;
mod edge;
mod objects;

use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_wire::kubernetes::policy::{NamedPort, PolicyChanges, PolicyProtocol, PolicyRule, PolicyTables};
use serde_json::{Value, json};

use super::*;
use crate::tables::ObjectFindings;
use crate::tables::chunks::json_bytes;

/// A pod of the namespace `shop`, whose UID is `uid-NAME`.
pub(crate) fn pod(name: &str) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name, "uid": format!("uid-{name}")}, "spec": {"nodeName": "n1"}})
}

pub(crate) fn namespace(name: &str) -> Value {
    json!({"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}})
}

/// A NetworkPolicy that isolates all pods of `shop` for ingress.
pub(crate) fn network_policy(name: &str) -> Value {
    json!({"metadata": {"namespace": "shop", "name": name, "uid": name}, "spec": {"podSelector": {}}})
}

/// A ClusterNetworkPolicy that denies all pods their egress to one peer.
pub(crate) fn cluster_policy(name: &str, peer: Value) -> Value {
    let egress = json!([{"action": "Deny", "to": [peer]}]);
    json!({"metadata": {"name": name}, "spec": {"tier": "Admin", "priority": 5, "subject": {"namespaces": {}}, "egress": egress}})
}

/// An EgressAddress of all pods, with the gateway `n1`.
pub(crate) fn egress_address(name: &str, address: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"addresses": [address], "gateways": ["n1"], "namespaceSelector": {}}})
}

pub(crate) fn address_pool(name: &str, range: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"addresses": [range]}})
}

fn with(mut object: Value, path: &[&str], value: Value) -> Value {
    *path.iter().fold(&mut object, |place, field| &mut place[*field]) = value;
    object
}

fn at(version: u32, object: Value) -> Value {
    with(object, &["metadata", "resourceVersion"], json!(version.to_string()))
}

fn all<T: ReduceForPolicies>(objects: &[Value]) -> WatchUpdate<T> {
    let objects = objects.iter().map(|object| serde_json::from_value::<ReducedObject<T>>(object.clone()).unwrap());
    WatchUpdate::All(objects.map(|object| (object.key, object.entry)).collect(), "10".to_owned())
}

fn one<T: ReduceForPolicies>(object: Value) -> WatchUpdate<T> {
    let ReducedObject { key, entry } = serde_json::from_value::<ReducedObject<T>>(object).unwrap();
    let version = entry.version.clone();
    WatchUpdate::One(key, Some(entry), version)
}

fn gone<T>(key: &str, version: u32) -> WatchUpdate<T> {
    WatchUpdate::One(key.to_owned(), None, version.to_string())
}

fn store(pods: &[Value], policies: &[Value]) -> PolicyStore {
    let mut store = PolicyStore::default();
    store.update_pods(all(pods));
    store.update_pools(all(&[]));
    store.update_egress(all(&[]));
    store.update_namespaces(all(&[namespace("shop")]));
    store.update_network_policies(all(policies));
    assert!(!store.is_complete());
    store.update_cluster_policies(all(&[]));
    assert!(store.is_complete());
    store
}

fn whole(store: &mut PolicyStore) -> PolicyTables {
    let mut tables = PolicyTables::default();
    store.take_whole().into_chunks().for_each(|chunk| tables.apply(chunk));
    tables
}

fn difference(store: &mut PolicyStore) -> Vec<PolicyChanges> {
    store.take_difference().into_chunks().collect()
}

fn whats(store: &PolicyStore) -> Vec<String> {
    let mut findings = ObjectFindings::default();
    store.add_findings(&mut findings);
    findings.summary().into_iter().map(|problem| problem.what).collect()
}

#[test]
fn pod_has_the_named_ports_of_containers_and_sidecars_and_a_host_pod_is_left_out() {
    let ports = |name: &str, port: u16| json!([{"name": name, "containerPort": port}, {"containerPort": 1}]);
    let spec = json!({
        "containers": [{"ports": ports("web", 80)}, {"ports": [{"name": "dns", "containerPort": 53, "protocol": "UDP"}]}],
        "initContainers": [{"ports": ports("once", 81)}, {"restartPolicy": "Always", "ports": ports("proxy", 82)}],
    });
    let ending =
        with(with(pod("a"), &["spec"], spec), &["metadata", "deletionTimestamp"], json!("2026-01-01T00:00:00Z"));
    let tables = whole(&mut store(&[ending, with(pod("b"), &["spec", "hostNetwork"], json!(true))], &[]));
    assert!(tables.pods.keys().eq(["uid-a"]));
    let expected =
        [("dns", PolicyProtocol::Udp, 53), ("proxy", PolicyProtocol::Tcp, 82), ("web", PolicyProtocol::Tcp, 80)];
    assert_eq!(
        tables.pods["uid-a"].ports,
        expected.map(|(name, protocol, port)| NamedPort { name: name.into(), protocol, port })
    );
}

#[test]
fn mirror_pod_has_the_uid_of_its_static_pod_and_cannot_take_that_of_another() {
    let mirror = |name, uid, created| {
        let mirror = with(pod(name), &["metadata", "annotations", "kubernetes.io/config.mirror"], json!(uid));
        with(mirror, &["metadata", "creationTimestamp"], json!(created))
    };
    let victim = with(pod("victim"), &["metadata", "creationTimestamp"], json!("2026"));
    let pods = [mirror("a", "uid-victim", "2020"), mirror("b", "hash", "2022"), mirror("c", "hash", "2021"), victim];
    let tables = whole(&mut store(&pods, &[]));
    let names: Vec<_> = tables.pods.iter().map(|(uid, pod)| (uid.as_str(), pod.name.as_str())).collect();
    assert_eq!(names, [("hash", "c"), ("uid-victim", "victim")]);
}

#[test]
fn later_list_keeps_known_pods_and_holds_back_one_that_took_the_name_of_another() {
    let mut store = store(&[pod("a"), pod("b")], &[]);
    store.take_whole();
    let relabelled = with(pod("a"), &["metadata", "labels", "app"], json!(""));
    store.update_pods(all(&[relabelled, with(pod("b"), &["metadata", "uid"], json!("new"))]));
    let pods = difference(&mut store).remove(0).pods;
    assert_eq!(json!(pods), json!({"uid-a": {"namespace": "shop", "name": "a", "labels": {"app": ""}}, "uid-b": null}));
    assert!(whole(&mut store).pods.keys().eq(["uid-a"]));
    store.release("new");
    assert!(difference(&mut store)[0].pods.keys().eq(["new"]));
    store.update_pods(one(pod("c")));
    store.update_pods(gone("shop/c", 11));
    assert!(store.waiting().is_empty() && difference(&mut store).is_empty());
}

#[test]
fn census_is_reached_by_the_same_objects_or_by_a_later_version() {
    let elsewhere = with(network_policy("x"), &["metadata", "namespace"], json!("shop-2"));
    let mut store = store(&[], &[at(3, network_policy("old")), at(4, network_policy("kept")), elsewhere]);
    let versions = [("shop/kept", "4"), ("shop/new", "11")].map(|(key, version)| (key.into(), version.into()));
    let listing =
        VersionListing { scope: ListScope::Namespace("shop".into()), versions: versions.into(), version: "20".into() };
    let mut after = |update| {
        store.update_network_policies(update);
        store.has_reached(PodDependency::NetworkPolicies, &listing)
    };
    assert!(!after(WatchUpdate::Bookmark("10".into())));
    assert!(!after(one(at(11, network_policy("new")))), "a deleted policy may allow too much");
    assert!(after(gone("shop/old", 12)));
    assert!(after(gone("shop/new", 100)));
    assert!(!after(WatchUpdate::Lost), "the server may have gone back in time");
}

#[test]
fn policy_that_selects_nodes_holds_back_all_changes_until_they_are_listed() {
    let mut store = store(&[], &[network_policy("a")]);
    store.take_whole();
    store.update_cluster_policies(one(cluster_policy("nodes", json!({"nodes": {}}))));
    store.update_network_policies(gone("shop/a", 11));
    assert!(store.selects_nodes() && difference(&mut store).is_empty());
    store.update_nodes(all(&[json!({"metadata": {"name": "n2"}})]));
    let changes = difference(&mut store).remove(0);
    assert_eq!((changes.policies.len(), changes.nodes.len()), (2, 1));
    store.update_cluster_policies(gone("nodes", 12));
    store.forget_nodes();
    assert_eq!(json!(difference(&mut store)), json!([{"policies": {"nodes": null}, "nodes": {"n2": null}}]));
}

#[test]
fn many_changes_come_in_small_pieces_whose_order_opens_no_hole() {
    let policies = |prefix| Vec::from_iter((0..10_000).map(|number| network_policy(&format!("{prefix}{number}"))));
    let mut store = store(&[], &policies("a"));
    store.take_whole();
    store.update_network_policies(all(&policies("b")));
    store.update_cluster_policies(one(cluster_policy("z", json!({"namespaces": {}}))));
    store.update_namespaces(all(&[namespace("new")]));
    store.update_pods(one(pod("a")));
    store.release("uid-a");
    let chunks = difference(&mut store);
    assert!(chunks.len() > 3 && chunks.iter().all(|chunk| json_bytes(chunk) < MAX_REQUEST_BYTES / 3));
    assert!(chunks[0].namespaces.keys().eq(["new"]) && chunks[0].policies.contains_key("z"));
    let last = chunks.last().unwrap();
    assert!(last.namespaces.keys().eq(["shop"]) && last.pods.len() == 1);
    let first_removal = chunks.iter().position(|chunk| chunk.policies.values().any(Option::is_none));
    assert!(chunks.iter().rposition(|chunk| chunk.policies.values().any(Option::is_some)) <= first_removal);
    store.update_network_policies(all(&policies("b")));
    assert_eq!(difference(&mut store), []);
}

#[test]
fn policy_that_is_too_large_fails_closed_and_is_reported() {
    let values = Vec::from_iter((0..20_000).map(|number| format!("{number:060}")));
    let huge = json!({"matchExpressions": [{"key": "a", "operator": "In", "values": values}]});
    let by_rule = with(network_policy("rule"), &["spec", "ingress"], json!([{"from": [{"podSelector": huge}]}]));
    let mut store = store(&[], &[by_rule, with(network_policy("subject"), &["spec", "podSelector"], huge.clone())]);
    store.update_cluster_policies(one(cluster_policy("deny", json!({"namespaces": huge}))));
    let tables = whole(&mut store);
    let isolating =
        json!({"tier": "namespace", "subject": {"namespaces": {"named": "shop"}, "pods": []}, "ingress": []});
    assert_eq!(
        [json!(*tables.policies["shop/rule"]), json!(*tables.policies["shop/subject"])],
        [(); 2].map(|()| isolating.clone())
    );
    assert_eq!(tables.policies["deny"].egress, Some(vec![PolicyRule::denying_all(String::new())]));
    assert_eq!(
        whats(&store)[..2],
        ["ClusterNetworkPolicy deny allows nothing", "NetworkPolicy shop/rule allows nothing"]
    );
}

#[test]
fn namespace_that_is_too_large_is_left_out_and_reported() {
    let labels = Value::from_iter((0..20_000).map(|number| (format!("{number:060}"), "")));
    let mut store = store(&[], &[]);
    store.update_namespaces(one(with(namespace("shop"), &["metadata", "labels"], labels)));
    assert!(whole(&mut store).namespaces.is_empty());
    assert_eq!(whats(&store), ["Namespace shop is left out"]);
}
