//! The reduction in `overlay_formats::objects`, which has no JSON parser of its own to be tested with.

use overlay_formats::objects::{NodeObject, PolicyObject, ReducedPolicy};
use overlay_wire::kubernetes::policy::{
    AUDIT_ANNOTATION, HTTP_ANNOTATION, HTTP_AUDIT_ANNOTATION, KubernetesPolicy, PolicyRule, PolicyTier, RuleAction,
};
use serde_json::{Value, json};

use crate::policies::budget::policy_entries;
use crate::policies::object::close;

fn reduce(object: Value) -> ReducedPolicy {
    serde_json::from_value::<PolicyObject>(object).unwrap().reduce()
}

fn namespaced(spec: Value) -> ReducedPolicy {
    reduce(json!({"kind": "NetworkPolicy", "metadata": {"namespace": "shop", "name": "p"}, "spec": spec}))
}

fn cluster_wide(subject: Value, egress: Value) -> ReducedPolicy {
    let spec = json!({"tier": "Baseline", "priority": 7, "subject": subject, "egress": egress});
    reduce(json!({"kind": "ClusterNetworkPolicy", "metadata": {"name": "p"}, "spec": spec}))
}

fn first_ingress_rule(rule: Value) -> (Value, usize) {
    let reduced = namespaced(json!({"ingress": [rule]}));
    (json!(reduced.policy)["ingress"][0].take(), reduced.flaws.len())
}

fn numbered(protocol: &str, first: u16, last: u16) -> Value {
    json!({"numbered": {"protocol": protocol, "first": first, "last": last}})
}

fn odd_selector() -> Value {
    json!({"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "c", "operator": "Gt", "values": ["1"]}]})
}

#[test]
fn policy_types_have_defaults_and_rules_of_other_types_are_ignored() {
    for (spec, expected) in [
        (json!(null), (Some(0), None)),
        (json!({"egress": [], "policyTypes": []}), (Some(0), None)),
        (json!({"egress": [{}], "ingress": null}), (Some(0), Some(1))),
        (json!({"policyTypes": ["Egress"], "ingress": [{}]}), (None, Some(0))),
        (json!({"policyTypes": ["Ingress"], "ingress": [{}, {}], "egress": [7]}), (Some(2), None)),
    ] {
        let ReducedPolicy { key, policy, flaws } = namespaced(spec.clone());
        assert_eq!((policy.ingress.map(|it| it.len()), policy.egress.map(|it| it.len())), expected, "{spec}");
        assert_eq!((key.as_str(), flaws), ("shop/p", vec![]));
    }
}

#[test]
fn empty_lists_match_everything_and_an_empty_selector_is_not_a_missing_one() {
    for rule in [json!({}), json!({"from": [], "ports": []}), json!({"from": null})] {
        assert_eq!(first_ingress_rule(rule), (json!({"action": "Accept", "parties": ["anyone"], "ports": ["all"]}), 0));
    }
    let from = json!([
        {"podSelector": {}},
        {"namespaceSelector": {}},
        {"namespaceSelector": {"matchLabels": {"a": ""}}, "podSelector": {"matchExpressions": [{"key": "b", "operator": "Exists"}]}},
        {"ipBlock": {"cidr": "10.1.2.3/16", "except": ["10.1.2.3/24"]}},
    ]);
    let selected = json!({"selected": [{"key": "a", "operator": "In", "values": [""]}]});
    let expected = json!([
        {"pods": {"namespaces": {"named": "shop"}, "pods": []}},
        {"pods": {"namespaces": {"selected": []}, "pods": []}},
        {"pods": {"namespaces": selected, "pods": [{"key": "b", "operator": "Exists"}]}},
        {"block": {"range": "10.1.0.0/16", "except": ["10.1.2.0/24"]}},
    ]);
    assert_eq!(first_ingress_rule(json!({"from": from})).0["parties"], expected);
}

#[test]
fn ports_default_to_tcp_and_may_be_ranges_names_or_whole_protocols() {
    let ports =
        json!([{"port": 80}, {"protocol": "SCTP", "port": 5, "endPort": 9}, {"protocol": "UDP"}, {"port": "web"}]);
    let named = json!({"named": {"protocol": "TCP", "name": "web"}});
    let expected = json!([numbered("TCP", 80, 80), numbered("SCTP", 5, 9), numbered("UDP", 0, 65_535), named]);
    assert_eq!(first_ingress_rule(json!({"ports": ports})).0["ports"], expected);
}

#[test]
fn odd_peer_or_port_of_a_network_policy_allows_nothing() {
    let peers = json!([
        {}, 7, {"podSelector": {}, "serviceAccount": "a"}, {"podSelector": odd_selector()},
        {"ipBlock": {"cidr": "10.0.0.0/8", "except": ["010.0.0.0/9"]}}, {"ipBlock": {"cidr": "::ffff:10.0.0.0/104"}},
    ]);
    let ports =
        json!([{"protocol": "ICMP"}, {"port": 65_616}, {"port": 9, "endPort": 5}, {"endPort": 5}, {"port": "80"}]);
    let nothing = json!({"action": "Accept", "parties": [], "ports": []});
    assert_eq!(first_ingress_rule(json!({"from": peers, "ports": ports})), (nothing.clone(), 11));
    assert_eq!(first_ingress_rule(json!({"to": [{"podSelector": {}}]})), (nothing.clone(), 1));
    assert_eq!(first_ingress_rule(json!({"form": []})), (nothing, 1));
}

#[test]
fn network_policy_with_an_odd_spec_or_subject_only_isolates() {
    for spec in [
        json!(5),
        json!({"podSelector": odd_selector(), "ingress": [{}], "egress": [{}]}),
        json!({"policyTypes": ["Up"]}),
    ] {
        let ReducedPolicy { policy, flaws, .. } = namespaced(spec);
        assert_eq!((policy.ingress, policy.egress, flaws.len()), (Some(vec![]), Some(vec![]), 1));
    }
}

#[test]
fn only_the_value_true_puts_a_policy_on_audit() {
    for (value, expected) in [
        (json!("true"), (true, 0)),
        (json!("false"), (false, 0)),
        (json!("True"), (false, 1)),
        (json!(true), (false, 1)),
    ] {
        let reduced = reduce(
            json!({"kind": "NetworkPolicy", "metadata": {"name": "p", "annotations": {AUDIT_ANNOTATION: value}}}),
        );
        assert_eq!((reduced.key.as_str(), (reduced.policy.audit, reduced.flaws.len())), ("default/p", expected));
    }
}

#[test]
fn cluster_policy_keeps_every_kind_of_peer_and_protocol() {
    let to = json!([{"pods": {"podSelector": {}}}, {"nodes": {}}, {"networks": ["::/0"]}, {"domainNames": ["*.Example.com."]}]);
    let protocols = json!([
        {"tcp": {"destinationPort": {"number": 80}}}, {"udp": {"destinationPort": {"range": {"start": 1, "end": 2}}}},
        {"sctp": {}}, {"destinationNamedPort": "web"},
    ]);
    let rule = json!({"name": "r", "action": "Accept", "to": to, "protocols": protocols});
    let ReducedPolicy { key, policy, flaws } = cluster_wide(json!({"namespaces": {}}), json!([rule]));
    assert_eq!((key.as_str(), policy.tier, &policy.ingress, flaws), ("p", PolicyTier::Baseline(7), &None, vec![]));
    let pods = json!({"pods": {"namespaces": {"selected": []}, "pods": []}});
    let parties = json!([pods, {"nodes": []}, {"block": {"range": "::/0"}}, {"domain": "*.example.com"}]);
    let ports = json!([numbered("TCP", 80, 80), numbered("UDP", 1, 2), numbered("SCTP", 0, 65_535), {"named": {"name": "web"}}]);
    assert_eq!(json!(policy.egress), json!([{"name": "r", "action": "Accept", "parties": parties, "ports": ports}]));
}

#[test]
fn odd_rule_of_a_cluster_policy_fails_closed_and_keeps_its_place() {
    let fine = json!({"namespaces": {}});
    for mut odd in [
        json!({"to": [fine, {}]}),
        json!({"to": [{"serviceAccounts": {}}]}),
        json!({"to": [{"nodes": odd_selector()}]}),
        json!({"to": [{"domainNames": ["a.*.com"]}]}),
        json!({"to": [fine], "protocols": [{"icmp": {}}]}),
        json!({"to": [fine], "protocols": [{"tcp": {"flags": 2}}]}),
        json!({"to": [fine], "ports": []}),
        json!({}),
    ] {
        let rules = ["Accept", "Deny", "Pass"].map(|action| {
            odd["action"] = json!(action);
            odd.clone()
        });
        let ReducedPolicy { policy, flaws, .. } = cluster_wide(fine.clone(), json!(rules));
        let rules = policy.egress.unwrap();
        assert!(rules[0].action == RuleAction::Accept && rules[0].parties.is_empty() && flaws.len() == 3, "{odd}");
        assert_eq!(rules[1..], [(); 2].map(|()| PolicyRule::denying_all(String::new())), "{odd}");
    }
    let rules = json!([{"action": "Log", "to": [fine]}, {"action": "Deny", "to": [{"domainNames": ["a.com"]}]}]);
    let ReducedPolicy { policy, flaws, .. } = cluster_wide(fine, rules);
    assert_eq!(policy.egress.unwrap(), [(); 2].map(|()| PolicyRule::denying_all(String::new())));
    let expected =
        "spec.egress[0] has the action \"Log\" instead of Accept, Deny or Pass, so the rule denies all traffic";
    assert_eq!(flaws[0].to_string(), expected);
}

#[test]
fn cluster_policy_with_an_odd_subject_selects_more_and_only_denies() {
    let rules = ["Accept", "Pass"].map(|action| json!({"action": action, "to": [{"nodes": {}}]}));
    let policy = json!(cluster_wide(json!({"namespaces": odd_selector()}), json!(rules)).policy);
    assert_eq!(policy["subject"]["namespaces"]["selected"], json!([{"key": "a", "operator": "In", "values": ["b"]}]));
    let denial = json!({"action": "Deny", "parties": [{"nodes": []}], "ports": ["all"]});
    assert_eq!(policy["egress"], json!([{"action": "Accept", "parties": [], "ports": []}, denial]));
}

#[test]
fn node_has_the_addresses_of_its_status_and_the_first_of_each_pod_range() {
    let node = json!({
        "metadata": {"name": "n1", "labels": {"a": "b"}},
        "spec": {"podCIDR": "10.42.1.0/24", "podCIDRs": ["10.42.1.0/24", "fd00:1::/64"]},
        "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}, {"type": "Hostname", "address": "n1"}]},
    });
    let reduced = serde_json::from_value::<NodeObject>(node).unwrap().reduce();
    assert_eq!(
        json!(reduced),
        json!(["n1", {"labels": {"a": "b"}, "addresses": ["10.42.1.1", "192.0.2.1", "fd00:1::1"]}])
    );
}

/// A NetworkPolicy with one ingress rule, the number of that rule's ports, and the diagnostics as text.
fn annotated(annotations: &Value, ports: &Value) -> (KubernetesPolicy, usize, Vec<String>) {
    let (metadata, spec) = (json!({"name": "p", "annotations": annotations}), json!({"ingress": [{"ports": ports}]}));
    let ReducedPolicy { policy, flaws, .. } =
        reduce(json!({"kind": "NetworkPolicy", "metadata": metadata, "spec": spec}));
    let kept = policy.ingress.as_ref().unwrap()[0].ports.len();
    (policy, kept, flaws.iter().map(ToString::to_string).collect())
}

#[test]
fn limit_on_requests_is_read_stored_and_counted() {
    let ports = json!([{"port": 80}, {"port": "web"}, {"port": 90, "endPort": 99}]);
    let (mut policy, kept, diagnostics) =
        annotated(&json!({HTTP_ANNOTATION: "\r\n  GET,HEAD  /items \r\n\n\tany\n"}), &ports);
    assert_eq!(
        (&json!(policy)["http"], kept, diagnostics),
        (&json!({"requests": ["GET,HEAD /items", "any"]}), 3, vec![])
    );
    let (plain, ..) = annotated(&json!({HTTP_AUDIT_ANNOTATION: "true"}), &ports);
    assert_eq!(json!(plain).get("http"), None);
    for policy in [&policy, &plain] {
        assert_eq!(&serde_json::from_value::<KubernetesPolicy>(json!(policy)).unwrap(), policy);
    }
    assert_eq!(policy_entries(&policy), policy_entries(&plain) + 4);
    close(&mut policy);
    assert_eq!(policy_entries(&policy), 1);
    for (value, expected) in [("true", (true, 0)), ("false", (false, 0)), ("yes", (false, 1))] {
        let (policy, _, diagnostics) =
            annotated(&json!({HTTP_ANNOTATION: "GET", HTTP_AUDIT_ANNOTATION: value}), &ports);
        assert_eq!((policy.http.unwrap().audit, diagnostics.len()), expected);
    }
}

#[test]
fn unreadable_limit_closes_the_ingress_rules() {
    let long = [json!("GET\n".repeat(65)), json!(format!("GET /{}", "a".repeat(8192)))];
    for text in [json!("GET /a\nget /b"), json!(" \n"), json!(["GET"])].into_iter().chain(long) {
        let (policy, kept, diagnostics) = annotated(&json!({HTTP_ANNOTATION: text}), &json!([{"port": 80}]));
        assert_eq!((policy.http, kept, diagnostics.len()), (None, 0, 1), "{text}");
        assert!(diagnostics[0].starts_with("the annotation overlay/http has "), "{diagnostics:?}");
        assert!(diagnostics[0].ends_with("so the policy's ingress rules allow nothing"), "{diagnostics:?}");
    }
}

#[test]
fn limited_policy_allows_only_listed_tcp_ports_unless_it_is_on_audit() {
    let mixed = json!([{"port": 443}, {"protocol": "UDP", "port": 443}, {"protocol": "SCTP", "port": "web"}]);
    for (ports, enforced, written) in [(json!([]), 0, 1), (json!([{"protocol": "TCP"}]), 0, 1), (mixed, 1, 3)] {
        let (policy, kept, diagnostics) = annotated(&json!({HTTP_ANNOTATION: "GET"}), &ports);
        assert_eq!((policy.http.is_some(), kept, diagnostics.len()), (true, enforced, 1), "{ports}");
        for audit in [AUDIT_ANNOTATION, HTTP_AUDIT_ANNOTATION] {
            let (policy, kept, diagnostics) = annotated(&json!({HTTP_ANNOTATION: "GET", audit: "true"}), &ports);
            assert_eq!((policy.http, kept, diagnostics.len()), (None, written, 1), "{ports}");
        }
    }
}

#[test]
fn limit_in_the_wrong_place_is_a_flaw_and_opens_nothing() {
    let metadata = json!({"name": "p", "annotations": {HTTP_ANNOTATION: "GET"}});
    let rules = ["Accept", "Deny"].map(|action| json!({"action": action, "from": [{"namespaces": {}}]}));
    let spec = json!({"tier": "Admin", "priority": 7, "subject": {"namespaces": {}}, "ingress": rules});
    let ReducedPolicy { policy, flaws, .. } =
        reduce(json!({"kind": "ClusterNetworkPolicy", "metadata": metadata, "spec": spec}));
    let ports: Vec<usize> = policy.ingress.unwrap().iter().map(|rule| rule.ports.len()).collect();
    assert_eq!((policy.http, ports, flaws.len()), (None, vec![0, 1], 1));
    let egress = reduce(json!({"kind": "NetworkPolicy", "metadata": metadata, "spec": {"policyTypes": ["Egress"]}}));
    assert_eq!((egress.policy.http, egress.flaws.len()), (None, 1));
}
