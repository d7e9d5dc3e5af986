//! From objects, as JSON, to tables and problems.

mod external;
mod node;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Node, Service as ServiceObject};
use k8s_openapi::api::discovery::v1::EndpointSlice as SliceObject;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_wire::kubernetes::{EndpointState, TableChanges, TrafficPolicy};
use proptest::prelude::*;
use serde_json::{Value, json};

use super::reduce::{HEADLESS_LABEL, PROXY_NAME_LABEL, ParsedResource, ReduceForTables};
use super::*;

/// A Service of the namespace `shop` with TCP port 80.
pub(crate) fn service(name: &str, address: &str) -> Value {
    json!({
        "metadata": {"namespace": "shop", "name": name, "uid": name, "creationTimestamp": "2026-01-01T00:00:00Z"},
        "spec": {"clusterIP": address, "ports": [{"port": 80}]},
    })
}

/// The slice `SERVICE-1` with port 8080.
pub(crate) fn slice(service: &str, addresses: &[&str]) -> Value {
    json!({
        "metadata": {"namespace": "shop", "name": format!("{service}-1"), "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4",
        "ports": [{"port": 8080}],
        "endpoints": addresses.iter().map(|address| json!({"addresses": [address]})).collect::<Vec<_>>(),
    })
}

pub(crate) fn cidr(range: &str) -> Value {
    json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": [range]}})
}

/// The Node `n1` with one address.
pub(crate) fn node(address: &str) -> Value {
    json!({"metadata": {"name": "n1"}, "status": {"addresses": [{"type": "InternalIP", "address": address}]}})
}

/// A Service with a load balancer, the NodePort 30080 and the policy `Local`.
pub(crate) fn balanced(name: &str, address: &str, health_port: u16) -> Value {
    let spec = json!({
        "type": "LoadBalancer", "clusterIP": address, "ports": [{"port": 80, "nodePort": 30080}],
        "externalTrafficPolicy": "Local", "healthCheckNodePort": health_port,
    });
    with(service(name, address), &["spec"], spec)
}

/// Applies changes as overlayd does.
pub(crate) fn apply(tables: &mut TableChanges, changes: TableChanges) {
    tables.cluster = changes.cluster.or(tables.cluster.take());
    tables.services.extend(changes.services);
    tables.services.retain(|_, entry| entry.is_some());
    tables.slices.extend(changes.slices);
    tables.slices.retain(|_, entry| entry.is_some());
}

fn with(mut object: Value, path: &[&str], value: Value) -> Value {
    *path.iter().fold(&mut object, |place, field| &mut place[*field]) = value;
    object
}

fn parsed<K: ReduceForTables>(object: &Value) -> ParsedResource<K> {
    serde_json::from_value(object.clone()).unwrap()
}

fn all<K: ReduceForTables>(objects: &[Value]) -> RecordUpdate<K::Reduced> {
    let parsed = objects.iter().map(parsed::<K>);
    RecordUpdate::All(parsed.filter_map(|object| Some((object.key(), object.record("n1")?))).collect())
}

pub(crate) fn one<K: ReduceForTables>(object: &Value) -> RecordUpdate<K::Reduced> {
    RecordUpdate::One(parsed::<K>(object).key(), parsed::<K>(object).record("n1"))
}

pub(crate) fn store(services: &[Value], slices: &[Value]) -> ServiceStore {
    let mut store = ServiceStore::default();
    store.update_node(all::<Node>(&[node("192.0.2.1")]));
    store.update_cidrs(all::<ServiceCIDR>(&[cidr("10.96.0.0/16")]));
    store.update_services(all::<ServiceObject>(services));
    store.update_slices(all::<SliceObject>(slices));
    store
}

fn findings(store: &ServiceStore) -> ObjectFindings {
    let mut findings = ObjectFindings::default();
    store.add_findings(&mut findings);
    findings
}

fn whats(store: &ServiceStore) -> Vec<String> {
    findings(store).summary().into_iter().map(|problem| problem.what).collect()
}

/// The tables as JSON, and what is reported.
fn outcome(services: &[Value], slices: &[Value]) -> (Value, Vec<String>) {
    let mut store = store(services, slices);
    (json!(store.take_whole().unwrap()), whats(&store))
}

#[test]
fn tables_wait_for_every_list() {
    let mut store = ServiceStore::default();
    store.update_services(all::<ServiceObject>(&[service("web", "10.96.0.5")]));
    store.update_slices(one::<SliceObject>(&slice("web", &[])));
    store.do_without_cidrs();
    assert_eq!(store.take_whole(), None);
    store.update_slices(all::<SliceObject>(&[]));
    assert_eq!(store.take_whole(), None);
    store.update_node(all::<Node>(&[]));
    assert!(store.take_whole().is_some());
}

#[test]
fn service_keeps_both_families_affinity_and_policy() {
    let spec = json!({
        "clusterIP": "10.96.0.5", "clusterIPs": ["10.96.0.5", "fd00:96::5"], "internalTrafficPolicy": "Local",
        "sessionAffinity": "ClientIP", "ports": [{"name": "dns", "port": 53, "protocol": "UDP"}],
    });
    let object = with(service("web", ""), &["spec"], spec);
    let entry = |object: &Value| {
        store(std::slice::from_ref(object), &[]).take_whole().unwrap().services["shop/web"].clone().unwrap()
    };
    let web = entry(&object);
    assert_eq!((web.addresses.len(), web.affinity_s, web.internal_traffic), (2, Some(10_800), TrafficPolicy::Local));
    assert_eq!(json!(web.ports), json!([{"name": "dns", "protocol": "udp", "port": 53}]));
    let timed = with(object, &["spec", "sessionAffinityConfig", "clientIP", "timeoutSeconds"], json!(7));
    assert_eq!(entry(&timed).affinity_s, Some(7));
    assert_eq!(entry(&with(timed, &["spec", "sessionAffinity"], json!("None"))).affinity_s, None);
}

#[test]
fn service_with_a_condition_without_a_time_is_served() {
    let condition = json!([{"type": "Up", "status": "True", "reason": "", "message": "", "lastTransitionTime": null}]);
    let (tables, reported) = outcome(&[with(service("web", "10.96.0.5"), &["status", "conditions"], condition)], &[]);
    assert_eq!((&tables["services"]["shop/web"]["addresses"], reported), (&json!(["10.96.0.5"]), vec![]));
}

#[test]
fn headless_external_and_foreign_services_are_left_out_without_a_word() {
    let services = [
        service("headless", "None"),
        with(service("external", "10.96.0.6"), &["spec", "type"], json!("ExternalName")),
        with(service("foreign", "10.96.0.7"), &["metadata", "labels", PROXY_NAME_LABEL], json!("")),
        with(service("labelled", "10.96.0.8"), &["metadata", "labels", HEADLESS_LABEL], json!("")),
    ];
    let slices = [
        with(slice("headless", &["10.42.0.5"]), &["metadata", "labels", HEADLESS_LABEL], json!("")),
        with(slice("foreign", &["10.42.0.5"]), &["metadata", "labels", PROXY_NAME_LABEL], json!("other")),
        with(slice("nameless", &["10.42.0.5"]), &["metadata", "labels"], Value::Null),
    ];
    let (tables, reported) = outcome(&services, &slices);
    assert_eq!((&tables["services"], &tables["slices"], reported.len()), (&json!({}), &json!({}), 0));
}

#[test]
fn absent_conditions_mean_ready_serving_and_not_terminating() {
    use EndpointState::{NotReady, Ready, Terminating};
    for (conditions, expected) in [
        (Value::Null, Ready),
        (json!({}), Ready),
        (json!({"ready": false}), NotReady),
        (json!({"ready": false, "terminating": true}), Terminating),
        (json!({"ready": false, "serving": true, "terminating": true}), Terminating),
        (json!({"ready": false, "serving": false, "terminating": true}), NotReady),
        // As with publishNotReadyAddresses.
        (json!({"ready": true, "serving": false, "terminating": true}), Ready),
    ] {
        let endpoints = json!([{"addresses": ["10.42.0.5"], "conditions": conditions}]);
        let (tables, _) = outcome(&[], &[with(slice("web", &[]), &["endpoints"], endpoints)]);
        assert_eq!(tables["slices"]["shop/web-1"]["endpoints"][0]["state"], json!(expected), "{conditions}");
    }
}

#[test]
fn endpoint_has_its_first_address_its_node_and_a_pod_of_its_own_namespace() {
    let endpoints = json!([
        {"addresses": ["10.42.0.5", "10.42.0.6"], "nodeName": "n1", "targetRef": {"kind": "Pod", "name": "a"}},
        {"addresses": ["10.42.1.5"], "nodeName": "n2", "targetRef": {"kind": "Pod", "namespace": "bank", "name": "b"}},
        {"addresses": []},
    ]);
    let (tables, _) = outcome(&[], &[with(slice("web", &[]), &["endpoints"], endpoints)]);
    let expected = json!([
        {"address": "10.42.0.5", "state": "ready", "is_local": true, "pod": "a"},
        {"address": "10.42.1.5", "state": "ready"},
    ]);
    assert_eq!(tables["slices"]["shop/web-1"]["endpoints"], expected);
}

#[test]
fn null_lists_and_ports_without_a_number_are_empty() {
    let empty = with(with(slice("a", &[]), &["endpoints"], Value::Null), &["ports"], Value::Null);
    let unnumbered = with(slice("b", &[]), &["ports"], json!([{"name": "all"}, {"port": 1, "name": null}]));
    let (tables, reported) = outcome(&[service("a", "10.96.0.5"), service("b", "10.96.0.6")], &[empty, unnumbered]);
    assert_eq!(tables["slices"]["shop/a-1"], json!({"service": "shop/a", "ports": [], "endpoints": []}));
    assert_eq!(tables["slices"]["shop/b-1"]["ports"], json!([{"protocol": "tcp", "port": 1}]));
    assert_eq!(reported, [""; 0]);
}

#[test]
fn sctp_port_is_carried_for_a_service_and_its_slice() {
    let ports = json!([{"port": 99, "protocol": "SCTP"}]);
    let web = with(service("web", "10.96.0.5"), &["spec", "ports"], ports.clone());
    let (tables, reported) = outcome(&[web], &[with(slice("web", &[]), &["ports"], ports)]);
    for entry in [&tables["services"]["shop/web"], &tables["slices"]["shop/web-1"]] {
        assert_eq!(entry["ports"], json!([{"protocol": "sctp", "port": 99}]));
    }
    assert_eq!(reported, [""; 0]);
}

#[test]
fn port_of_an_unknown_protocol_is_reported_once_and_the_others_work() {
    let ports = json!([{"name": "a", "port": 80}, {"name": "b", "port": 99, "protocol": "DCCP"}, {"port": 70000}]);
    let web = with(service("web", "10.96.0.5"), &["spec", "ports"], ports.clone());
    let (tables, reported) = outcome(&[web], &[with(slice("web", &[]), &["ports"], json!([ports[0], ports[1]]))]);
    assert_eq!(tables["services"]["shop/web"]["ports"], json!([{"name": "a", "protocol": "tcp", "port": 80}]));
    assert_eq!(
        reported,
        ["DCCP port 99 of Service shop/web is not carried", "port 70000 of Service shop/web is left out"]
    );
}

#[test]
fn fqdn_slice_has_no_endpoints_and_is_reported_if_its_service_is_ours() {
    let slices = [with(slice("web", &["db.example"]), &["addressType"], json!("FQDN"))];
    let (tables, reported) = outcome(&[service("web", "10.96.0.5")], &slices);
    assert_eq!(tables["slices"]["shop/web-1"]["endpoints"], json!([]));
    assert_eq!(reported, ["EndpointSlice shop/web-1 is left out"]);
    assert_eq!(outcome(&[service("web", "None")], &slices).1, [""; 0]);
}

#[test]
fn older_service_keeps_a_shared_address_until_it_is_deleted() {
    let older = with(service("z", "10.96.0.5"), &["metadata", "creationTimestamp"], json!("2025-01-01T00:00:00Z"));
    let mut store = store(&[service("a", "10.96.0.5"), older], &[]);
    assert_eq!(store.take_whole().unwrap().services.into_keys().collect::<Vec<_>>(), ["shop/z"]);
    assert_eq!(whats(&store), ["Service shop/a is not reachable at 10.96.0.5"]);
    store.update_services(RecordUpdate::One("shop/z".to_owned(), None));
    let services = store.take_difference().unwrap().services;
    assert!(services["shop/a"].is_some() && services["shop/z"].is_none() && whats(&store).is_empty());
}

#[test]
fn cluster_ip_outside_the_ranges_becomes_a_range_and_is_reported_if_there_are_any() {
    let mut store = store(&[service("web", "10.97.0.5"), service("db", "10.96.0.5")], &[]);
    assert_eq!(json!(store.take_whole().unwrap().cluster)["service_ranges"], json!(["10.96.0.0/16", "10.97.0.5/32"]));
    assert_eq!(whats(&store), ["ClusterIP 10.97.0.5 of Service shop/web is outside the Service ranges"]);
    store.update_cidrs(all::<ServiceCIDR>(&[]));
    assert_eq!(
        json!(store.take_difference().unwrap().cluster)["service_ranges"],
        json!(["10.96.0.5/32", "10.97.0.5/32"])
    );
    assert_eq!(whats(&store), [""; 0]);
}

#[test]
fn endpoint_with_an_unusable_address_is_left_out_and_reported() {
    let ipv4 = ["127.0.0.1", "169.254.1.1", "224.0.0.1", "0.0.0.0", "10.96.7.7", "010.1.1.1", "fd00::1"];
    let ipv6 = ["::1", "fe80::1", "ff02::1", "::", "::ffff:127.0.0.1", "10.42.0.9"];
    for (kind, good, bad) in [("IPv4", "192.0.2.1", &ipv4[..]), ("IPv6", "fd42::1", &ipv6[..])] {
        for address in bad {
            let slices = [with(slice("web", &[address, good]), &["addressType"], json!(kind))];
            let (tables, reported) = outcome(&[service("web", "10.96.0.5")], &slices);
            assert_eq!(tables["slices"]["shop/web-1"]["endpoints"], json!([{"address": good, "state": "ready"}]));
            assert!(matches!(&reported[..], [what] if what.contains(address)), "{address}: {reported:?}");
        }
    }
}

#[test]
fn unparsable_or_huge_object_is_reported_and_the_rest_stays() {
    let ports: Vec<_> = (1..20_000).map(|port| json!({"name": format!("port-{port}"), "port": port})).collect();
    let services = [
        with(service("a", "10.96.0.5"), &["spec", "ports"], json!("eighty")),
        with(service("b", "10.96.0.6"), &["metadata", "creationTimestamp"], json!(false)),
        with(service("c", "10.96.0.7"), &["spec", "ports"], json!(ports)),
        service("d", "10.96.0.8"),
        json!(7),
    ];
    let mut store = store(&services, &[]);
    assert_eq!(store.take_whole().unwrap().services.into_keys().collect::<Vec<_>>(), ["shop/d"]);
    assert_eq!(whats(&store)[1..], ["a", "b", "c"].map(|name| format!("Service shop/{name} is left out")));
}

#[test]
fn many_findings_are_summarised() {
    let services: Vec<_> = (0..300).map(|number| service(&format!("s{number}"), "nonsense")).collect();
    let summary = findings(&store(&services, &[])).summary();
    assert_eq!((summary.len(), &*summary[10].why), (11, "there are 300 errors in total"));
}

#[test]
fn list_that_changes_nothing_of_ours_makes_no_difference() {
    let (web, endpoints) = (service("web", "10.96.0.5"), slice("web", &["10.42.0.5"]));
    let mut store = store(std::slice::from_ref(&web), std::slice::from_ref(&endpoints));
    store.take_whole();
    store.update_services(all::<ServiceObject>(&[with(web, &["metadata", "labels", "team"], json!("a"))]));
    store.update_slices(all::<SliceObject>(&[endpoints]));
    store.update_cidrs(all::<ServiceCIDR>(&[cidr("10.96.0.0/16")]));
    assert_eq!(store.take_difference(), None);
    store.update_slices(all::<SliceObject>(&[]));
    assert_eq!(store.take_difference().unwrap().slices, BTreeMap::from([("shop/web-1".to_owned(), None)]));
}

#[test]
fn large_tables_are_split_well_under_the_frame_limit() {
    let slices: Vec<_> = (0..300).map(|number| slice(&format!("s{number}"), &["10.42.0.5"; 100])).collect();
    let whole = store(&[service("web", "10.96.0.5")], &slices).take_whole().unwrap();
    let chunks = chunks::split(whole.clone());
    assert!(chunks.len() > 4 && chunks.iter().all(|chunk| chunks::json_bytes(chunk) < MAX_REQUEST_BYTES / 3));
    let mut joined = TableChanges::default();
    chunks.into_iter().for_each(|chunk| apply(&mut joined, chunk));
    assert_eq!(joined, whole);
    assert_eq!(chunks::split(TableChanges::default()).len(), 1);
}

proptest! {
    /// Few names and addresses, so that objects collide.
    #[test]
    fn differences_add_up_to_the_tables_of_a_fresh_start(
        steps in prop::collection::vec((0..6u8, 0..3u8, 0..4u8, 0..3u8, any::<bool>()), 1..30),
    ) {
        let (mut services, mut slices) = (BTreeMap::new(), BTreeMap::new());
        let mut range = "10.96.0.0/16".to_owned();
        let mut running = store(&[], &[]);
        let mut tables = running.take_whole().unwrap();
        for (action, name, address, year, is_taken) in steps {
            let (name, address) = (format!("s{name}"), format!("10.{}.0.{}", 96 + address / 2, 1 + address % 2));
            match action {
                0 | 1 => {
                    let created = json!(format!("202{year}-01-01T00:00:00Z"));
                    let object = with(service(&name, &address), &["metadata", "creationTimestamp"], created);
                    let external = json!([format!("10.{}.7.7", 97 + year), "203.0.113.1"]);
                    let object = with(object, &["spec", "externalIPs"], external);
                    let object = with(object, &["spec", "type"], json!("NodePort"));
                    let ports = json!([{"port": 80 + action, "nodePort": 30_000 + u16::from(year)}]);
                    let object = with(object, &["spec", "ports"], ports);
                    running.update_services(one::<ServiceObject>(&object));
                    services.insert(name, object);
                }
                2 => {
                    services.remove(&name);
                    running.update_services(all::<ServiceObject>(&Vec::from_iter(services.values().cloned())));
                }
                3 => {
                    let object = slice(&name, &[&address, "10.42.0.5"]);
                    running.update_slices(one::<SliceObject>(&object));
                    slices.insert(name, object);
                }
                4 => {
                    running.update_slices(RecordUpdate::One(format!("shop/{name}-1"), None));
                    slices.remove(&name);
                }
                _ => {
                    range = format!("10.{}.0.0/16", 96 + year);
                    running.update_cidrs(one::<ServiceCIDR>(&cidr(&range)));
                }
            }
            if is_taken {
                apply(&mut tables, running.take_difference().unwrap_or_default());
            }
        }
        apply(&mut tables, running.take_difference().unwrap_or_default());
        let mut fresh = store(&Vec::from_iter(services.into_values()), &Vec::from_iter(slices.into_values()));
        fresh.update_cidrs(one::<ServiceCIDR>(&cidr(&range)));
        prop_assert_eq!(Some(tables), fresh.take_whole());
        prop_assert_eq!(findings(&running), findings(&fresh));
    }
}
