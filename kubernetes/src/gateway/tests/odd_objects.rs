//! Objects of older or newer CRDs, with fields and values that the controller does not expect.

use super::*;

#[test]
fn null_and_unknown_fields_have_their_defaults() {
    let mut cluster = Cluster::new();
    let matches = json!([{ "path": { "type": "Future", "value": "/a" }, "headers": null, "future": 1 }]);
    cluster.put_rule(Kind::HttpRoute, json!({ "matches": matches, "filters": null, "timeouts": null, "retry": null }));

    assert_eq!(cluster.sent_rule(), json!({ "path": "/a" }));
}

#[test]
fn nonsense_of_any_kind_is_kept_and_disturbs_no_other_object() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    let items = json!([null, 7, { "matches": [{ "headers": [{}] }], "filters": [{}], "conditions": [{}] }]);
    let lists = ["listeners", "rules", "parentRefs", "targetRefs", "ports", "addresses", "parents", "conditions"];

    for nonsense in [json!(7), lists.into_iter().map(|field| (field, items.clone())).collect()] {
        for kind in Kind::ALL {
            cluster.put_whole(*kind, "b/odd", json!({ "spec": nonsense, "status": nonsense, "data": { "auth": 7 } }));
            assert!(cluster.state.objects.metadata(*kind, &key("b/odd")).is_some(), "{kind}");
            assert_eq!(cluster.ask("http://shop.test/").unwrap(), "a/web:80");
        }
    }
}

#[test]
fn unknown_protocol_refuses_only_its_listener() {
    let mut cluster = Cluster::new();
    cluster.gateway("infra/edge", &[json!({ "name": "quic", "port": 443, "protocol": "example.com/QUIC" })]);

    let status = cluster.status(Kind::Gateway, "infra/edge").unwrap();
    assert!(condition_text(&status, "Accepted").starts_with("True ListenersNotValid"));
    assert!(
        condition_text(&status["listeners"][1], "Accepted")
            .contains("UnsupportedProtocol: the protocol example.com/QUIC")
    );
}

#[test]
fn protection_that_is_not_understood_closes_the_route() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    let jwt = json!({ "issuer": "i", "audience": "a", "keysUrl": "https://id.test/", "scopes": ["admin"] });

    for spec in [json!({ "jwt": jwt }), json!({ "sources": "10.0.0.0/8" }), json!({ "forwardAuth": {} })] {
        cluster.policy("a/own", ("HTTPRoute", "shop"), spec);
        assert_eq!(cluster.ask("http://shop.test/"), Err(Reason::NoBackend));
    }
}

#[test]
fn unknown_fields_of_a_parent_are_repeated_in_the_status() {
    let mut cluster = Cluster::new();
    let mut spec = route("shop.test", "web");
    spec["parentRefs"][0]["future"] = json!({ "a": 1 });
    cluster.put(Kind::HttpRoute, "a/shop", spec.clone());

    assert_eq!(cluster.status(Kind::HttpRoute, "a/shop").unwrap()["parents"][0]["parentRef"], spec["parentRefs"][0]);
}

#[test]
fn listener_with_filters_is_not_served() {
    let mut cluster = Cluster::new();
    let filters = json!({ "requests": [{ "type": "ExternalAuth", "externalAuth": { "protocol": "HTTP" } }] });
    cluster.gateway("infra/edge", &[json!({ "name": "staff", "port": 81, "protocol": "HTTP", "filters": filters })]);

    let status = cluster.status(Kind::Gateway, "infra/edge").unwrap();
    assert!(condition_text(&status["listeners"][1], "Accepted").starts_with("False UnsupportedValue"), "{status}");
    let listeners = &cluster.state.published[&key("infra/edge-overlay")].plan.listeners;
    assert_eq!(Vec::from_iter(listeners.iter().map(|listener| listener.port)), [80]);
}

#[test]
fn gateway_that_asks_for_a_routability_is_not_exposed() {
    let mut cluster = Cluster::new();
    let proxies = key("infra/edge-overlay");
    let is_exposed =
        |cluster: &Cluster| cluster.state.outcome.proxies.get(&proxies).is_some_and(|group| !group.ports.is_empty());
    assert!(is_exposed(&cluster));

    let listeners = json!([{ "name": "http", "port": 80, "protocol": "HTTP" }]);
    let addresses = json!([{ "type": "IPAddress", "routability": "Cluster" }]);
    let spec = json!({ "gatewayClassName": "overlay", "listeners": listeners, "addresses": addresses });
    cluster.put(Kind::Gateway, "infra/edge", spec);

    let status = cluster.status(Kind::Gateway, "infra/edge").unwrap();
    assert!(condition_text(&status, "Accepted").starts_with("False UnsupportedAddress"), "{status}");
    assert!(!is_exposed(&cluster));
}
