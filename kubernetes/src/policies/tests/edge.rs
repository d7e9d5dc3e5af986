//! From AddressPools and EgressAddresses to the tables.

use overlay_wire::edge::MAX_ADDRESSES;

use super::*;
use crate::tables::EdgeTables;
use crate::tables::limits::MAX_POOLS;

fn combine(pools: &[Value], rules: &[Value]) -> (EdgeTables, Vec<String>) {
    let (mut store, mut findings) = (store(&[], &[]), ObjectFindings::default());
    store.update_pools(all(pools));
    store.update_egress(all(rules));
    store.add_findings(&mut findings);
    let texts = findings.by_object().map(|(_, problem)| format!("{}: {}", problem.what, problem.why));
    (store.take_edge().unwrap_or_default(), texts.collect())
}

#[test]
fn egress_address_names_its_pods_and_the_host_names_of_its_gateways() {
    let mut rule = with(egress_address("mail", "192.0.2.9"), &["spec", "gateways"], json!(["n1", "n2.example.com"]));
    rule["spec"]["podSelector"] =
        json!({"matchLabels": {"app": "mail"}, "matchExpressions": [{"key": "test", "operator": "DoesNotExist"}]});
    rule["spec"]["except"] = json!(["10.1.2.3/8"]);
    let (edge, diagnostics) = combine(&[], &[rule]);
    let entry = &edge.egress["mail"];
    assert!(diagnostics.is_empty() && entry.exit.check().is_ok() && entry.exit.gateways[1].starts_with("n2--"));
    assert!(entry.exit.covers([192, 0, 2, 1].into()) && !entry.exit.covers([10, 0, 0, 1].into()));
    let selects = |labels| entry.pods.pods.matches(&serde_json::from_value(labels).unwrap());
    assert!(selects(json!({"app": "mail"})) && !selects(json!({"app": "mail", "test": ""})) && !selects(json!({})));
}

#[test]
fn malformed_egress_address_keeps_its_pods_and_gives_them_no_gateway() {
    for (field, value) in [
        ("addresses", json!(["192.0.2.9", "mail"])),
        ("addresses", json!(["127.0.0.1"])),
        ("gateways", json!([])),
        ("destinations", json!(["10.0.0.0/8", "203.0.113.0"])),
        ("except", json!(vec!["203.0.113.0/24"; 17])),
    ] {
        let (edge, diagnostics) = combine(&[], &[with(egress_address("mail", "192.0.2.9"), &["spec", field], value)]);
        let exit = &edge.egress["mail"].exit;
        assert!(exit.check().is_err() && exit.covers([203, 0, 113, 1].into()), "{field}");
        assert!(diagnostics.len() == 1 && diagnostics[0].contains(&format!("spec.{field}")), "{diagnostics:?}");
    }
}

#[test]
fn egress_address_with_a_malformed_selector_is_left_out() {
    for selector in [Value::Null, json!({"matchExpressions": [{"key": "a", "operator": "In"}]})] {
        let rule = with(egress_address("mail", "192.0.2.9"), &["spec", "namespaceSelector"], selector);
        let (edge, diagnostics) = combine(&[], &[rule]);
        assert!(
            edge.egress.is_empty() && diagnostics[0].starts_with("EgressAddress mail is left out"),
            "{diagnostics:?}"
        );
    }
}

#[test]
fn youngest_objects_are_those_beyond_the_limits() {
    let young = |object| with(object, &["metadata", "creationTimestamp"], json!("2027-01-01T00:00:00Z"));
    let rules = (0..MAX_ADDRESSES).map(|n| egress_address(&format!("r{n}"), &format!("2001:db8::1:{n}")));
    let labels = json!({"matchLabels": {"a": "b".repeat(MAX_REQUEST_BYTES)}});
    let large = with(egress_address("large", "192.0.2.8"), &["spec", "podSelector"], labels);
    let rules: Vec<_> = rules.chain([young(egress_address("a", "192.0.2.9")), large]).collect();
    let pools = (0..MAX_POOLS).map(|n| address_pool(&format!("p{n}"), &format!("198.51.100.{n}")));
    let pools: Vec<_> = pools.chain([young(address_pool("a", "203.0.113.1"))]).collect();
    let (edge, diagnostics) = combine(&pools, &rules);
    assert_eq!((edge.balancer_ranges.len(), edge.egress.len(), diagnostics.len()), (MAX_POOLS, MAX_ADDRESSES + 1, 3));
    assert!(edge.egress["a"].exit.check().is_err() && edge.egress["r255"].exit.check().is_ok());
    assert!(diagnostics[0].starts_with("AddressPool a is left out"), "{diagnostics:?}");
}

#[test]
fn pool_keeps_its_other_ranges_beside_a_malformed_one() {
    let pool = with(address_pool("lan", ""), &["spec", "addresses"], json!(["192.0.2.9-192.0.2.8", "192.0.2.16/30"]));
    let (edge, diagnostics) = combine(&[pool], &[]);
    assert_eq!(json!(edge.balancer_ranges), json!(["192.0.2.16-192.0.2.19"]));
    assert!(diagnostics[0].starts_with("a range of AddressPool lan is left out"), "{diagnostics:?}");
}

#[test]
fn younger_egress_address_does_not_take_the_address_of_an_older_one() {
    let young = egress_address("analytics", "192.0.2.9");
    let young = with(young, &["metadata", "creationTimestamp"], json!("2027-01-01T00:00:00Z"));
    let (edge, diagnostics) = combine(&[], &[young, egress_address("billing", "192.0.2.9")]);
    assert!(edge.egress["analytics"].exit.addresses.is_empty() && edge.egress["billing"].exit.check().is_ok());
    assert!(
        diagnostics.len() == 1 && diagnostics[0].contains("analytics") && diagnostics[0].contains("has 192.0.2.9"),
        "{diagnostics:?}"
    );
}
