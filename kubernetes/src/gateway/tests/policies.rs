//! Routes and Gateways that demand their RoutePolicies, and policies that miss their targets.

use super::*;

/// The filters of a rule that demands a policy.
pub(super) fn demanding(name: &str) -> Value {
    json!([{ "type": "ExtensionRef", "extensionRef": { "group": "overlay.internal", "kind": "RoutePolicy", "name": name } }])
}

fn office() -> Value {
    json!({ "sources": ["10.0.0.0/8"] })
}

impl Cluster {
    fn first_entry(&self, listener: &str) -> RuleEntry {
        let sites = &self.state.published[&key("infra/edge-overlay")].plan.sites[listener];
        SitePlan::parse(sites.values().next().unwrap().text()).unwrap().0.entries.remove(0)
    }

    fn demand_by_annotation(&mut self, kind: Kind, name: &str, policies: &str) {
        let spec = &self.specs[&ObjectId::new(kind, &key(name))];
        let object = json!({ "metadata": { "annotations": { "overlay/policies": policies } }, "spec": spec });
        self.put_whole(kind, name, object);
    }

    fn resolved_refs(&self, kind: Kind, name: &str) -> String {
        let status = self.status(kind, name).unwrap();
        condition_text(status.pointer("/parents/0").unwrap_or(&status), "ResolvedRefs")
    }

    fn ancestors(&self, policy: &str) -> Vec<Value> {
        self.status(Kind::RoutePolicy, policy).unwrap()["ancestors"].as_array().unwrap().clone()
    }
}

#[test]
fn rule_is_closed_while_its_demanded_policy_is_missing_invalid_or_deleted() {
    for kind in [Kind::HttpRoute, Kind::GrpcRoute] {
        let assert_closed = |cluster: &Cluster, reason: &str, cause: &str| {
            let entry = cluster.first_entry("http");
            assert_eq!(entry.refusal(), Some(Reason::NoBackend));
            assert!(entry.closed_because.contains(cause), "{}", entry.closed_because);
            assert_eq!(cluster.resolved_refs(kind, "a/shop"), format!("False {reason}: {}", entry.closed_because));
        };
        let mut cluster = Cluster::new();
        cluster.put(Kind::RoutePolicy, "b/staff", json!({}));
        cluster.put_rule(kind, json!({ "filters": demanding("staff") }));
        assert_closed(&cluster, "PolicyNotFound", "a/staff does not exist");

        cluster.put(Kind::RoutePolicy, "a/staff", json!({ "basicAuth": { "secretName": "users" } }));
        assert_closed(&cluster, "PolicyNotValid", "a/users");
        assert!(condition_text(&cluster.ancestors("a/staff")[0], "Accepted").starts_with("False Invalid"));

        cluster.secret("a/users", &[("auth", ANN)]);
        assert_eq!(cluster.sent_rule()["basic_auth"], json!([ANN]));
        assert!(cluster.resolved_refs(kind, "a/shop").starts_with("True"));
        let ancestor = &cluster.ancestors("a/staff")[0];
        assert_eq!(
            ancestor["ancestorRef"],
            json!({ "group": GROUP, "kind": kind.name(), "namespace": "a", "name": "shop" })
        );
        assert!(condition_text(ancestor, "Accepted").starts_with("True"));

        cluster.delete(Kind::RoutePolicy, "a/staff");
        assert_closed(&cluster, "PolicyNotFound", "a/staff does not exist");
    }
}

#[test]
fn closed_rule_keeps_its_requests_from_the_open_rule_beside_it() {
    for path in [json!({ "value": "/admin" }), json!({ "type": "RegularExpression", "value": "/admin(" })] {
        let mut cluster = Cluster::new();
        let mut spec = route("shop.test", "web");
        let open = spec["rules"][0].take();
        let admin =
            json!({ "matches": [{ "path": path }], "filters": demanding("staff"), "backendRefs": open["backendRefs"] });
        spec["rules"] = json!([open, admin]);
        cluster.put(Kind::HttpRoute, "a/shop", spec);

        assert_eq!(cluster.ask("http://shop.test/admin"), Err(Reason::NoBackend));
        assert_eq!(cluster.ask("http://shop.test/").unwrap(), "a/web:80");
    }
}

#[test]
fn filter_of_another_group_closes_its_rule_and_names_the_right_one() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::RoutePolicy, "a/staff", office());
    let mut filters = demanding("staff");
    filters[0]["extensionRef"]["group"] = json!("");
    cluster.put_rule(Kind::HttpRoute, json!({ "filters": filters }));

    assert_eq!(cluster.ask("http://shop.test/"), Err(Reason::NoBackend));
    assert!(cluster.resolved_refs(Kind::HttpRoute, "a/shop").ends_with("overlay.internal"));
}

#[test]
fn policy_that_reaches_a_rule_in_several_ways_applies_once() {
    let mut cluster = Cluster::new();
    cluster.secret("infra/users", &[("auth", ANN)]);
    let mut spec = route("shop.test", "web");
    spec["rules"][0]["filters"] = demanding("staff");
    cluster.put(Kind::HttpRoute, "infra/shop", spec);
    let targets = json!([{ "kind": "Gateway", "name": "edge" }, { "kind": "HTTPRoute", "name": "shop" }]);
    let policy =
        json!({ "targetRefs": targets, "basicAuth": { "secretName": "users" }, "rateLimit": [{ "rate": "5/s" }] });
    cluster.put(Kind::RoutePolicy, "infra/staff", policy);

    assert_eq!(cluster.first_entry("http").limit_owners, ["RoutePolicy infra/staff"]);
    assert_eq!(cluster.ancestors("infra/staff").len(), 2);
}

#[test]
fn policy_of_a_rule_overrides_a_newer_one_of_its_route() {
    let mut cluster = Cluster::new();
    cluster.put_rule(Kind::HttpRoute, json!({ "name": "files" }));
    let targets = json!([{ "kind": "HTTPRoute", "name": "shop", "sectionName": "files" }]);
    cluster.put(Kind::RoutePolicy, "a/narrow", json!({ "targetRefs": targets, "compress": true }));
    cluster.policy("a/wide", ("HTTPRoute", "shop"), json!({ "compress": false }));

    assert_eq!(cluster.sent_rule()["compress"], true);
}

#[test]
fn mistyped_section_shows_on_its_target_which_is_still_served() {
    for (kind, name) in [(Kind::HttpRoute, "shop"), (Kind::Gateway, "edge")] {
        let mut cluster = Cluster::new();
        cluster.put(Kind::HttpRoute, "infra/shop", route("shop.test", "web"));
        let targets = json!([{ "kind": kind.name(), "name": name, "sectionName": "amdin" }]);
        cluster.put(Kind::RoutePolicy, "infra/staff", json!({ "targetRefs": targets }));

        let told = cluster.resolved_refs(kind, &format!("infra/{name}"));
        assert!(
            told.starts_with("False PolicyNotAttached: the RoutePolicy infra/staff") && told.contains("amdin"),
            "{told}"
        );
        assert!(cluster.ask("http://shop.test/").is_ok());
    }
}

#[test]
fn stream_route_demands_its_policy_by_annotation() {
    for (kind, protocol) in [(Kind::TlsRoute, "TLS"), (Kind::TcpRoute, "TCP"), (Kind::UdpRoute, "UDP")] {
        let mut cluster = Cluster::new();
        let listener = json!({ "name": "db", "port": 5432, "protocol": protocol, "tls": { "mode": "Passthrough" } });
        cluster.gateway("infra/edge", &[listener]);
        cluster.put(kind, "infra/db", route("db.test", "web"));
        cluster.put(Kind::RoutePolicy, "infra/empty", json!({}));
        assert_eq!(cluster.first_entry("db").refusal(), None);

        cluster.demand_by_annotation(kind, "infra/db", "empty, office,");
        assert_eq!(cluster.first_entry("db").refusal(), Some(Reason::NoBackend));
        assert!(cluster.resolved_refs(kind, "infra/db").starts_with("False PolicyNotFound"));

        cluster.put(Kind::RoutePolicy, "infra/office", office());
        assert_eq!(cluster.first_entry("db").rule["sources"], office()["sources"]);

        cluster.put(Kind::RoutePolicy, "infra/office", json!({ "compress": true }));
        assert!(cluster.first_entry("db").closed_because.ends_with("needs HTTP"));
    }
}

#[test]
fn gateway_or_listener_set_that_demands_a_policy_closes_its_routes_without_it() {
    for (kind, listener) in [(Kind::Gateway, "http"), (Kind::ListenerSet, "infra/edge/http")] {
        let mut cluster = Cluster::new();
        let mut gateway = cluster.specs[&ObjectId::new(Kind::Gateway, &key("infra/edge"))].clone();
        gateway["allowedListeners"] = json!({ "namespaces": { "from": "All" } });
        cluster.put(Kind::Gateway, "infra/edge", gateway);
        let listeners = json!([{ "name": "http", "port": 8080, "protocol": "HTTP" }]);
        cluster.put(
            Kind::ListenerSet,
            "infra/edge",
            json!({ "parentRef": { "name": "edge" }, "listeners": listeners }),
        );
        let mut spec = route("shop.test", "web");
        spec["parentRefs"][0]["kind"] = json!(kind.name());
        cluster.put(Kind::HttpRoute, "infra/shop", spec);

        cluster.demand_by_annotation(kind, "infra/edge", "office");
        assert_eq!(cluster.first_entry(listener).refusal(), Some(Reason::NoBackend));
        assert_eq!(cluster.resolved_refs(Kind::Gateway, "infra/edge").starts_with("False"), kind == Kind::Gateway);

        cluster.put(Kind::RoutePolicy, "infra/office", office());
        assert_eq!(cluster.first_entry(listener).rule["sources"], office()["sources"]);
        assert_eq!(cluster.ancestors("infra/office")[0]["ancestorRef"]["kind"], kind.name());
    }
}
