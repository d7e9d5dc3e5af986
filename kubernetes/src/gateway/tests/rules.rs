//! The rules that matches, filters, timeouts and policies become, as a proxy receives them.

use super::*;

impl Cluster {
    /// Gives the route `a/shop` one rule that leads to `web`.
    pub(super) fn put_rule(&mut self, kind: Kind, mut rule: Value) {
        let mut spec = route("shop.test", "web");
        rule["backendRefs"] = spec["rules"][0]["backendRefs"].take();
        spec["rules"] = json!([rule]);
        self.put(kind, "a/shop", spec);
    }

    /// The keys of the first rule of `shop.test`, without its name.
    pub(super) fn sent_rule(&self) -> Value {
        let site = &self.state.published[&key("infra/edge-overlay")].plan.sites["http"]["shop.test"];
        let (mut plan, _) = SitePlan::parse(site.text()).unwrap();
        let mut rule = plan.entries.remove(0).rule;
        rule.remove("name");
        rule.into()
    }
}

fn translated(kind: Kind, rule: Value) -> Value {
    let mut cluster = Cluster::new();
    cluster.put_rule(kind, rule);
    cluster.sent_rule()
}

#[test]
fn header_that_is_matched_twice_counts_the_first_time() {
    let headers = json!([
        { "name": "X-A", "type": "RegularExpression", "value": "1+" },
        { "name": "x-a", "type": "RegularExpression", "value": "(" },
    ]);
    let rule = translated(Kind::HttpRoute, json!({ "matches": [{ "method": "PUT", "headers": headers }] }));
    assert_eq!(rule, json!({ "method": ["PUT"], "header": { "x-a": { "regex": "1+" } } }));
}

#[test]
fn grpc_method_becomes_a_path() {
    for (method, key, path) in [
        (json!({ "service": "S", "method": "M" }), "exact", "/S/M"),
        (json!({ "service": "S" }), "path", "/S"),
        (json!({ "method": "M" }), "regex", "/(?:[^/]+)/(?:M)"),
    ] {
        let rule = translated(Kind::GrpcRoute, json!({ "matches": [{ "method": method }] }));
        assert_eq!(rule, json!({ key: path, "timeout": "1h" }));
    }
}

#[test]
fn grpc_route_without_matches_leaves_browsers_to_an_http_route() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::GrpcRoute, "a/calls", route("shop.test", "web"));
    let rule_for = |cluster: &Cluster, content_type| {
        let entry =
            cluster.ask_at(("infra/edge-overlay", "http"), "http://shop.test/", &[("content-type", content_type)]);
        entry.unwrap().rule["name"].as_str().unwrap()[..9].to_owned()
    };
    assert_eq!(rule_for(&cluster, "application/json"), "GRPCRoute");

    cluster.put(Kind::HttpRoute, "a/pages", route("shop.test", "web"));
    assert_eq!(["text/plain", "application/grpc+proto"].map(|it| rule_for(&cluster, it)), ["HTTPRoute", "GRPCRoute"]);
}

#[test]
fn timeout_covers_all_attempts_and_retries_are_capped() {
    let retried = json!({ "timeouts": { "backendRequest": "2s" }, "retry": { "attempts": 300 } });
    let expected = json!({ "timeout": "22s", "retry": { "attempts": 10, "timeout": "2s" } });
    assert_eq!(translated(Kind::HttpRoute, retried), expected);

    let tried_once = json!({ "timeouts": { "request": "0s", "backendRequest": "2s" } });
    assert_eq!(translated(Kind::HttpRoute, tried_once), json!({ "timeout": "2s" }));
}

#[test]
fn filter_that_a_site_would_refuse_is_served() {
    let cors = json!({ "type": "CORS", "cors": { "allowOrigins": ["*"], "allowCredentials": true } });
    assert_eq!(translated(Kind::HttpRoute, json!({ "filters": [cors] }))["cors"]["credentials"], true);
}

#[test]
fn invalid_value_closes_its_rule_and_is_named() {
    let mut cluster = Cluster::new();
    let filter = json!({ "type": "RequestHeaderModifier", "requestHeaderModifier": { "remove": ["Host"] } });
    cluster.put_rule(Kind::HttpRoute, json!({ "filters": [filter] }));

    assert_eq!(cluster.ask("http://shop.test/"), Err(Reason::NoBackend));
    assert!(cluster.condition("a/shop", "PartiallyInvalid").contains("request_headers.remove[0]: `Host`"));
}

#[test]
fn later_policy_changes_only_the_switches_that_it_mentions() {
    let mut cluster = Cluster::new();
    cluster.put_rule(Kind::HttpRoute, json!({}));
    cluster.policy("infra/all", ("Gateway", "edge"), json!({ "cache": true, "compress": true }));
    cluster.policy("a/own", ("HTTPRoute", "shop"), json!({ "cache": false }));

    assert_eq!(cluster.sent_rule(), json!({ "compress": true }));
}

#[test]
fn site_that_is_translated_again_is_sent_only_if_it_differs() {
    let mut cluster = Cluster::new();
    cluster.put_rule(Kind::HttpRoute, json!({}));
    let proxies = key("infra/edge-overlay");
    let before = cluster.state.published[&proxies].clone();

    cluster.delete(Kind::Service, "b/web");
    assert_eq!(feed::difference(Some(&before), &cluster.state.published[&proxies]).sites.len(), 0);

    cluster.delete(Kind::Service, "a/web");
    assert_eq!(feed::difference(Some(&before), &cluster.state.published[&proxies]).sites.len(), 1);
}

#[test]
fn session_cookie_has_its_name_in_the_forms_of_both_releases() {
    for session in [json!({ "sessionName": "shop" }), json!({ "cookie": { "name": "shop" } })] {
        assert_eq!(translated(Kind::HttpRoute, json!({ "sessionPersistence": session }))["affinity"], "shop");
    }
}
