//! NodePorts, external addresses, load balancers and their health checks.

use super::*;

fn with_external_ips(name: &str, address: &str, external: &[&str]) -> Value {
    with(service(name, address), &["spec", "externalIPs"], json!(external))
}

fn older(object: Value) -> Value {
    with(object, &["metadata", "creationTimestamp"], json!("2025-01-01T00:00:00Z"))
}

/// The external ports of `shop/web` in the tables, and the findings.
fn entry_points(services: &[Value]) -> (Value, Vec<String>) {
    let (tables, reported) = outcome(services, &[]);
    (tables["services"]["shop/web"]["external"].clone(), reported)
}

#[test]
fn load_balancer_has_its_node_ports_and_the_addresses_that_are_not_proxied() {
    let ports = json!([
        {"name": "a", "port": 80, "nodePort": 30080},
        {"name": "b", "port": 53, "nodePort": 30080, "protocol": "UDP"},
        {"name": "c", "port": 81},
    ]);
    let ingress = json!([{"ip": "203.0.113.1"}, {"ip": "203.0.113.2", "ipMode": "Proxy"}, {"hostname": "lb.example"}]);
    let web = with(balanced("web", "10.96.0.5", 32_000), &["spec", "ports"], ports);
    let web = with(web, &["status", "loadBalancer", "ingress"], ingress);
    let web = with(web, &["spec", "externalIPs"], json!(["203.0.113.1", "203.0.113.9", "203.0.113.9"]));
    let expected = json!({
        "node_ports": [{"name": "a", "protocol": "tcp", "port": 30080}, {"name": "b", "protocol": "udp", "port": 30080}],
        "addresses": ["203.0.113.9"], "balancer_addresses": ["203.0.113.1"], "traffic": "local",
    });
    assert_eq!(entry_points(std::slice::from_ref(&web)), (expected, vec![]));
    let plain = with(with(web, &["spec", "type"], json!("ClusterIP")), &["spec", "externalIPs"], Value::Null);
    assert_eq!(entry_points(&[plain]), (Value::Null, vec![]));
}

#[test]
fn source_ranges_come_from_the_field_or_else_the_annotation_and_malformed_ones_admit_nobody() {
    let sources = |field: Value, annotation: &str| {
        let web = with(balanced("web", "10.96.0.5", 0), &["spec", "loadBalancerSourceRanges"], field);
        let path = ["metadata", "annotations", "service.beta.kubernetes.io/load-balancer-source-ranges"];
        let (external, reported) = entry_points(&[with(web, &path, json!(annotation))]);
        (external["balancer_sources"].clone(), reported.len())
    };
    assert_eq!(sources(json!([]), " "), (Value::Null, 0));
    assert_eq!(sources(json!([" 192.0.2.7/24 ", "192.0.2.0/25"]), "10.0.0.0/8"), (json!(["192.0.2.0/24"]), 0));
    assert_eq!(sources(Value::Null, "10.0.0.0/8, 2001:db8::/32"), (json!(["10.0.0.0/8", "2001:db8::/32"]), 0));
    assert_eq!(sources(json!(["192.0.2.0/33"]), ""), (json!([]), 1));
    assert_eq!(sources(Value::Null, "office,10.0.0.0/8"), (json!(["10.0.0.0/8"]), 1));
}

#[test]
fn external_address_that_cannot_be_served_is_left_out_and_reported() {
    for bad in
        ["0.0.0.0", "127.0.0.1", "169.254.1.1", "224.0.0.1", "10.96.0.10", "2001:db8::1", "::ffff:10.96.0.1", "x"]
    {
        let (external, reported) = entry_points(&[with_external_ips("web", "10.96.0.5", &[bad, "203.0.113.1"])]);
        assert_eq!(external["addresses"], json!(["203.0.113.1"]), "{bad}");
        assert!(matches!(&reported[..], [what] if what.contains(bad)), "{bad}: {reported:?}");
    }
}

#[test]
fn external_address_goes_when_a_range_of_pods_or_services_comes_to_cover_it() {
    let mut store = store(&[with_external_ips("web", "10.96.0.5", &["10.42.0.9", "10.97.0.9"])], &[]);
    let left = |changes: Option<TableChanges>| json!(changes)["services"]["shop/web"]["external"]["addresses"].clone();
    assert_eq!(left(store.take_whole()), json!(["10.42.0.9", "10.97.0.9"]));
    store.set_pool(&["10.42.0.0/16".parse().unwrap()]);
    assert_eq!(left(store.take_difference()), json!(["10.97.0.9"]));
    store.update_cidrs(all::<ServiceCIDR>(&[cidr("10.96.0.0/15")]));
    store.set_pool(&[]);
    assert_eq!(left(store.take_difference()), json!(["10.42.0.9"]));
    assert_eq!(whats(&store), ["Service shop/web is not reachable at 10.97.0.9"]);
}

#[test]
fn services_share_an_address_unless_a_port_is_the_same_and_then_the_older_keeps_it() {
    let web = with_external_ips("web", "10.96.0.5", &["203.0.113.1"]);
    let rival = older(with_external_ips("z", "10.96.0.6", &["203.0.113.1"]));
    let neighbour = with(rival.clone(), &["spec", "ports"], json!([{"port": 80, "protocol": "UDP"}, {"port": 81}]));
    let mut store = store(&[web, neighbour], &[]);
    let left = |changes: Option<TableChanges>| json!(changes)["services"]["shop/web"]["external"].clone();
    assert_eq!(left(store.take_whole())["addresses"], json!(["203.0.113.1"]));
    store.update_services(one::<ServiceObject>(&rival));
    assert_eq!(left(store.take_difference()), json!({"traffic": "cluster"}));
    assert_eq!(findings(&store).summary()[0].why, "the Service shop/z has 203.0.113.1:80/tcp and keeps it");
    store.update_services(RecordUpdate::One("shop/z".to_owned(), None));
    assert_eq!(left(store.take_difference())["addresses"], json!(["203.0.113.1"]));
}

#[test]
fn older_service_keeps_a_node_port_and_a_health_port() {
    let services = [balanced("web", "10.96.0.5", 32_000), older(balanced("a", "10.96.0.6", 32_000))];
    let (external, reported) = entry_points(&services);
    assert_eq!(external, json!({"traffic": "local"}));
    assert_eq!(
        reported,
        [30_080, 32_000].map(|port| format!("Service shop/web is not reachable at NodePort {port}/tcp"))
    );
    assert_eq!(store(&services, &[]).health_checks()[&32_000].service, "shop/a");
}

#[test]
fn addresses_times_ports_are_bounded() {
    let addresses: Vec<_> = (0..20).map(|last| format!("203.0.113.{last}")).collect();
    let ports: Vec<_> = (1..=4096).map(|port| json!({"port": port})).collect();
    let web = with(service("web", "10.96.0.5"), &["spec", "externalIPs"], json!(addresses));
    let (external, reported) = entry_points(&[with(web, &["spec", "ports"], json!(ports))]);
    assert_eq!(external["addresses"].as_array().unwrap().len(), 4);
    assert_eq!(reported, ["some external addresses of Service shop/web are left out"]);
}

#[test]
fn health_check_counts_each_ready_pod_of_this_node_once() {
    let endpoint = |address, node, ready: bool| json!({"addresses": [address], "nodeName": node, "conditions": {"ready": ready, "terminating": !ready}});
    let named = |name: &str, kind: &str, endpoints: Value| {
        let slice = with(slice("web", &[]), &["metadata", "name"], json!(name));
        with(with(slice, &["addressType"], json!(kind)), &["endpoints"], endpoints)
    };
    let slices = [
        named("a", "IPv4", json!([endpoint("10.42.0.5", "n1", true), endpoint("10.42.0.6", "n1", false)])),
        named("b", "IPv4", json!([endpoint("10.42.0.5", "n1", true), endpoint("10.42.1.5", "n2", true)])),
        named("c", "IPv6", json!([endpoint("fd42::5", "n1", true)])),
    ];
    let everywhere = with(balanced("z", "10.96.0.6", 32_001), &["spec", "externalTrafficPolicy"], json!("Cluster"));
    let checks = store(&[balanced("web", "10.96.0.5", 32_000), everywhere], &slices).health_checks();
    assert_eq!(checks, [(32_000, HealthCheck { service: "shop/web".to_owned(), local_endpoints: 1 })].into());
}

#[test]
fn last_proxy_of_a_node_keeps_its_address_while_it_serves() {
    use crate::endpoint_state::PROXY_LABEL;
    use EndpointState::{NotReady, Ready, Terminating};

    for (label, is_serving, node_of_ready_pod, expected) in [
        (PROXY_LABEL, true, "n2", Ready),
        (PROXY_LABEL, false, "n2", NotReady),
        (PROXY_LABEL, true, "n1", Terminating),
        ("app", true, "n2", Terminating),
    ] {
        let deleted = json!({"ready": false, "terminating": true, "serving": is_serving});
        let mut slice = with(slice("web", &[]), &["metadata", "labels", label], json!("web"));
        slice["endpoints"] = json!([
            {"addresses": ["10.42.0.5"], "nodeName": "n1", "conditions": deleted},
            {"addresses": ["10.42.0.6"], "nodeName": node_of_ready_pod},
        ]);
        let mut store = store(&[behind_balancer("203.0.113.1")], &[slice]);

        let tables = store.take_whole().unwrap();
        assert_eq!(tables.slices["shop/web-1"].as_ref().unwrap().endpoints[0].state, expected);
        // A balancer outside is told at once.
        assert_eq!(store.health_checks()[&32_000].local_endpoints, usize::from(node_of_ready_pod == "n1"));
    }
}

fn behind_balancer(address: &str) -> Value {
    with(balanced("web", "10.96.0.5", 32_000), &["status", "loadBalancer", "ingress"], json!([{"ip": address}]))
}

#[test]
fn external_ips_cannot_take_the_address_of_a_load_balancer() {
    let thief = older(with_external_ips("thief", "10.96.0.6", &["203.0.113.1"]));
    let (entries, reported) = entry_points(&[thief, behind_balancer("203.0.113.1")]);
    assert_eq!(entries["balancer_addresses"], json!(["203.0.113.1"]));
    assert!(matches!(&reported[..], [what] if what.contains("shop/thief")), "{reported:?}");
}

#[test]
fn load_balancer_with_too_many_ports_and_source_ranges_loses_its_address() {
    let ports: Value = (1..=200).map(|port| json!({"name": format!("p{port}"), "port": port})).collect();
    let ranges: Value = (0..200).map(|number| json!(format!("198.18.{number}.1/32"))).collect();
    let web = with(behind_balancer("203.0.113.1"), &["spec", "ports"], ports);
    let (entries, reported) = entry_points(&[with(web, &["spec", "loadBalancerSourceRanges"], ranges)]);
    assert_eq!((entries, reported.len()), (Value::Null, 1));
}
