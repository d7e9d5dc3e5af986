//! Objects go in as the API server sends them. Requests are matched by the proxy's own code, and statuses are compared as written.

mod classes;
mod controllers;
mod ingresses;
mod mesh;
mod monitoring;
mod odd_objects;
mod ownership;
mod policies;
mod rules;
mod statuses;
mod workloads;

use std::collections::BTreeMap;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_routes::gateway::{self, RuleEntry, SitePlan};
use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::names::HostNameMap;
use overlay_routes::{Reason, Site};
use serde_json::{Value, json};

use super::kind::{GROUP, Kind, ObjectId};
use super::object::RawObject;
use super::objects::Staleness;
use super::resources::CONTROLLER;
use super::settings::GatewaySettings;
use super::state::ControllerState;
use super::status::{self, GracePeriod};
use super::{feed, identity, workload};
use crate::watch::CollectionEvent;

const ANN: &str = "ann:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy";

struct Cluster {
    state: ControllerState,
    settings: GatewaySettings,
    clock: u32,
    /// The last `spec` of each object, by which its generation is counted.
    specs: BTreeMap<ObjectId, Value>,
}

fn key(name: &str) -> ObjectKey {
    name.split_once('/').map_or(ObjectKey::new("", name), |(namespace, name)| ObjectKey::new(namespace, name))
}

fn route(host: &str, service: &str) -> Value {
    let rules = json!([{ "backendRefs": [{ "name": service, "port": 80 }] }]);
    json!({ "parentRefs": [{ "namespace": "infra", "name": "edge" }], "hostnames": [host], "rules": rules })
}

impl Cluster {
    /// The Gateway `infra/edge` with the listener `http` for all, and the Service `web` in the namespaces `a`, `b` and `infra`.
    fn new() -> Self {
        let mut settings = GatewaySettings::default();
        settings.namespace = "overlay-system".to_owned();
        settings.domains.overlay_domain = "overlay.internal".to_owned();
        let mut cluster = Self { state: ControllerState::default(), settings, clock: 0, specs: BTreeMap::new() };
        for kind in Kind::ALL {
            cluster.state.objects.handle_event(*kind, "v1", CollectionEvent::InitDone(String::new()));
        }
        cluster.put(Kind::GatewayClass, "overlay", json!({ "controllerName": CONTROLLER }));
        cluster.put(Kind::IngressClass, "overlay", json!({ "controller": "overlay.internal/ingress" }));
        cluster.gateway("infra/edge", &[]);
        for namespace in ["a", "b", "infra"] {
            cluster.put(Kind::Service, &format!("{namespace}/web"), json!({ "ports": [{ "name": "", "port": 80 }] }));
        }
        cluster
    }

    fn gateway(&mut self, name: &str, more: &[Value]) {
        let http = json!({ "name": "http", "port": 80, "protocol": "HTTP", "allowedRoutes": { "namespaces": { "from": "All" } } });
        self.put(
            Kind::Gateway,
            name,
            json!({ "gatewayClassName": "overlay", "listeners": ([&[http], more].concat()) }),
        );
    }

    fn put(&mut self, kind: Kind, name: &str, spec: Value) {
        self.put_whole(kind, name, json!({ "spec": spec }));
    }

    fn put_whole(&mut self, kind: Kind, name: &str, mut object: Value) {
        let key = key(name);
        let known = self.state.objects.metadata(kind, &key);
        let old_spec = self.specs.insert(ObjectId::new(kind, &key), object["spec"].clone()).unwrap_or_default();
        self.clock += 1;
        let created = known.map_or(format!("{:05}", self.clock), |known| known.created.clone());
        let generation = known.map_or(1, |known| known.generation + i64::from(old_spec != object["spec"]));
        let own = json!({ "namespace": key.namespace, "name": key.name, "uid": created, "creationTimestamp": created, "generation": generation });
        own.as_object().unwrap().iter().for_each(|(field, value)| object["metadata"][field] = value.clone());
        self.tell(kind, CollectionEvent::Apply(serde_json::from_value(object).unwrap()));
    }

    fn delete(&mut self, kind: Kind, name: &str) {
        let metadata = json!({ "metadata": { "namespace": key(name).namespace, "name": key(name).name } });
        self.tell(kind, CollectionEvent::Delete(serde_json::from_value(metadata).unwrap()));
    }

    fn tell(&mut self, kind: Kind, event: CollectionEvent<RawObject>) {
        self.state.stale = self.state.objects.handle_event(kind, "v1", event);
        self.state.refresh(&self.settings);
    }

    fn secret(&mut self, name: &str, data: &[(&str, &str)]) {
        let data: serde_json::Map<_, _> =
            data.iter().map(|(key, text)| ((*key).to_owned(), STANDARD.encode(text).into())).collect();
        self.put_whole(Kind::Secret, name, json!({ "data": data }));
    }

    /// Makes a Secret with a certificate, and returns its key.
    fn certificate(&mut self, name: &str, host: &str) -> String {
        let made = identity::self_signed(host).unwrap();
        self.secret(name, &[("tls.crt", &made.chain), ("tls.key", &made.key)]);
        made.key
    }

    fn policy(&mut self, name: &str, (kind, target): (&str, &str), mut spec: Value) {
        spec["targetRefs"] = json!([{ "group": GROUP, "kind": kind, "name": target }]);
        self.put(Kind::RoutePolicy, name, spec);
    }

    /// The rule that takes a request at a listener.
    fn ask_at(
        &self,
        (proxies, listener): (&str, &str),
        url: &str,
        headers: &[(&str, &str)],
    ) -> Result<RuleEntry, Reason> {
        let mut sites = HostNameMap::<(SitePlan, Site)>::default();
        let texts = self.state.published[&key(proxies)].plan.sites.get(listener).into_iter().flatten();
        texts.for_each(|(name, site)| sites.insert(name, SitePlan::parse(site.text()).unwrap()));
        let request =
            headers.iter().fold(hyper::Request::get(url), |request, (name, value)| request.header(*name, *value));
        let head = request.body(()).unwrap().into_parts().0;
        let found =
            gateway::find(sites.covering(head.uri.host().unwrap()), |(plan, site)| (site, plan.falls_through), &head);
        let ((plan, _), at) = found.ok_or(Reason::NoSite)?;
        let entry = plan.entries[at?].clone();
        entry.refusal().map_or(Ok(entry), Err)
    }

    /// The pool that gets a request at the Gateway.
    fn ask(&self, url: &str) -> Result<String, Reason> {
        self.ask_at(("infra/edge-overlay", "http"), url, &[])?.backends[0].pool.clone().ok_or(Reason::NoBackend)
    }

    fn status(&self, kind: Kind, name: &str) -> Option<Value> {
        let object = self.state.objects.metadata(kind, &key(name)).unwrap();
        status::update(&self.state, object, GracePeriod::Over).map(|status| json!(status))
    }

    /// Has a proxy of the Gateway apply everything.
    fn acknowledge(&mut self) {
        self.state.sessions.insert(key("infra/edge-overlay"), [(1, self.state.revision)].into());
    }

    /// A condition of a route, as `STATUS REASON: MESSAGE`.
    fn condition(&mut self, name: &str, kind: &str) -> String {
        self.acknowledge();
        condition_text(&self.status(Kind::HttpRoute, name).unwrap()["parents"][0], kind)
    }
}

fn condition_text(status: &Value, kind: &str) -> String {
    let found = status["conditions"].as_array().unwrap().iter().find(|it| it["type"] == kind).unwrap_or(&Value::Null);
    let [status, reason, message] = ["status", "reason", "message"].map(|field| found[field].as_str().unwrap_or("-"));
    format!("{status} {reason}: {message}")
}

#[test]
fn route_is_accepted_only_once_a_proxy_has_it_and_others_entries_stay() {
    let mut cluster = Cluster::new();
    let foreign = json!({ "controllerName": "example.com/other", "parentRef": { "name": "theirs" } });
    cluster.put_whole(
        Kind::HttpRoute,
        "a/shop",
        json!({ "spec": route("shop.test", "web"), "status": { "parents": [foreign] } }),
    );
    let status = cluster.status(Kind::HttpRoute, "a/shop").unwrap();
    assert!(
        status["parents"][0] == foreign
            && condition_text(&status["parents"][1], "Accepted").starts_with("Unknown Pending")
    );
    cluster.state.sessions.insert(key("infra/edge-overlay"), [(1, cluster.state.revision - 1)].into());
    assert_eq!(cluster.status(Kind::HttpRoute, "a/shop"), None);
    cluster.acknowledge();
    let status = cluster.status(Kind::HttpRoute, "a/shop").unwrap();
    assert!(condition_text(&status["parents"][1], "Accepted").starts_with("True"));

    cluster.put_whole(Kind::HttpRoute, "a/shop", json!({ "spec": route("shop.test", "web"), "status": status }));
    cluster.state.sessions.clear();
    assert_eq!(cluster.status(Kind::HttpRoute, "a/shop"), None, "it is written again");
    cluster.delete(Kind::Gateway, "infra/edge");
    assert_eq!(cluster.status(Kind::HttpRoute, "a/shop").unwrap(), json!({ "parents": [foreign] }));
}

#[test]
fn older_route_cannot_be_edited_to_take_the_name_of_another_namespace() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "b/old", route("old.test", "web"));
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    cluster.put(Kind::HttpRoute, "b/old", route("shop.test", "web"));
    assert_eq!(cluster.ask("http://shop.test/").unwrap(), "a/web:80");
    assert!(
        cluster
            .condition("b/old", "Accepted")
            .starts_with("False HostnameConflict: the host shop.test belongs to the namespace a")
    );

    // A new controller has only the statuses to go by.
    for name in ["a/shop", "b/old"] {
        let status = cluster.status(Kind::HttpRoute, name);
        cluster.put_whole(Kind::HttpRoute, name, json!({ "spec": route("shop.test", "web"), "status": status }));
    }
    (cluster.state.cache, cluster.state.stale) = (Default::default(), Staleness::References);
    cluster.state.refresh(&cluster.settings);
    assert_eq!(cluster.ask("http://shop.test/").unwrap(), "a/web:80");

    let metadata = json!({ "annotations": { "overlay/share-hosts": "b" } });
    let mut narrow = route("shop.test", "web");
    narrow["rules"][0]["matches"] = json!([{ "path": { "value": "/cart" } }]);
    cluster.put_whole(Kind::HttpRoute, "a/shop", json!({ "metadata": metadata, "spec": narrow }));
    assert_eq!(
        [cluster.ask("http://shop.test/cart").unwrap(), cluster.ask("http://shop.test/").unwrap()],
        ["a/web:80", "b/web:80"]
    );
}

#[test]
fn what_a_host_leaves_over_goes_to_the_gateways_namespace_and_to_no_stranger() {
    let mut cluster = Cluster::new();
    let (mut narrow, mut wide) = (route("shop.test", "web"), route("", "web"));
    (narrow["rules"][0]["matches"], wide["hostnames"]) = (json!([{ "path": { "value": "/cart" } }]), Value::Null);
    cluster.put(Kind::HttpRoute, "a/shop", narrow);
    cluster.put(Kind::HttpRoute, "infra/rest", wide.clone());
    assert_eq!(cluster.ask("http://shop.test/other").unwrap(), "infra/web:80");
    cluster.delete(Kind::HttpRoute, "infra/rest");
    cluster.put(Kind::HttpRoute, "b/rest", wide);
    assert_eq!(
        (cluster.ask("http://shop.test/other"), cluster.ask("http://else.test/")),
        (Err(Reason::NoRule), Ok("b/web:80".into()))
    );
}

#[test]
fn backend_of_another_namespace_needs_a_grant_for_as_long_as_it_is_used() {
    let mut cluster = Cluster::new();
    let mut borrower = route("shop.test", "web");
    borrower["rules"][0]["backendRefs"][0]["namespace"] = json!("b");
    cluster.put(Kind::HttpRoute, "a/shop", borrower);
    let from = json!([{ "group": GROUP, "kind": "HTTPRoute", "namespace": "a" }]);
    cluster.put(Kind::ReferenceGrant, "b/lend", json!({ "from": from, "to": [{ "group": "", "kind": "Service" }] }));
    assert_eq!(cluster.ask("http://shop.test/").unwrap(), "b/web:80");
    cluster.delete(Kind::ReferenceGrant, "b/lend");
    assert_eq!(cluster.ask("http://shop.test/"), Err(Reason::NoBackend));
    assert!(cluster.state.published[&key("infra/edge-overlay")].instances.is_empty());

    cluster.put(Kind::Service, "a/alias", json!({ "type": "ExternalName", "externalName": "web.b.svc.cluster.local" }));
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "alias"));
    assert!(cluster.condition("a/shop", "ResolvedRefs").contains("gateway.externalNames"));
}

#[test]
fn secret_of_another_namespace_needs_a_grant_for_as_long_as_it_is_used() {
    let mut cluster = Cluster::new();
    let private_key = cluster.certificate("b/theirs", "shop.test");
    let tls = json!({ "certificateRefs": [{ "namespace": "b", "name": "theirs" }] });
    cluster.gateway("infra/edge", &[json!({ "name": "https", "port": 443, "protocol": "HTTPS", "tls": tls })]);
    let is_sent = |cluster: &Cluster| {
        let update = feed::difference(None, &cluster.state.published[&key("infra/edge-overlay")]);
        update.listeners.unwrap().contains(private_key.lines().nth(2).unwrap())
    };
    assert!(!is_sent(&cluster));

    let from = json!([{ "group": GROUP, "kind": "Gateway", "namespace": "infra" }]);
    cluster.put(Kind::ReferenceGrant, "b/lend", json!({ "from": from, "to": [{ "group": "", "kind": "Secret" }] }));
    assert!(is_sent(&cluster));
    cluster.delete(Kind::ReferenceGrant, "b/lend");
    assert!(!is_sent(&cluster));
}

#[test]
fn proxy_gets_only_its_own_keys_and_then_only_what_has_changed() {
    let mut cluster = Cluster::new();
    let https = |secret: &str| json!({ "name": "https", "port": 443, "protocol": "HTTPS", "tls": { "certificateRefs": [{ "name": secret }] } });
    let keys = [cluster.certificate("infra/own", "own.test"), cluster.certificate("infra/other", "other.test")];
    cluster.gateway("infra/edge", &[https("own")]);
    cluster.gateway("infra/second", &[https("other")]);
    cluster.put(Kind::HttpRoute, "a/one", route("one.test", "web"));
    let published = |cluster: &Cluster| cluster.state.published[&key("infra/edge-overlay")].clone();
    let listeners = feed::difference(None, &published(&cluster)).listeners.unwrap();
    assert_eq!(keys.map(|key| listeners.contains(key.lines().nth(2).unwrap())), [true, false]);

    let before = published(&cluster);
    cluster.put(Kind::HttpRoute, "b/two", route("two.test", "web"));
    cluster.delete(Kind::HttpRoute, "a/one");
    let update = feed::difference(Some(&before), &published(&cluster));
    let sites: Vec<_> = update.sites.iter().map(|(_, name, text)| (name.as_str(), text.is_some())).collect();
    assert_eq!((update.listeners, sites), (None, vec![("two.test", true), ("one.test", false)]));
    assert_eq!(update.pools, [("a/web:80".to_owned(), None), ("b/web:80".to_owned(), Some(Vec::new()))].into());
}

#[test]
fn nothing_is_published_until_every_kind_is_known() {
    let mut state = ControllerState { stale: Staleness::References, ..ControllerState::default() };
    for kind in Kind::ALL {
        state.refresh(&GatewaySettings::default());
        assert_eq!(state.revision, 0, "before {kind:?}");
        state.objects.set_absent(*kind);
    }
    state.refresh(&GatewaySettings::default());
    assert_eq!(state.revision, 1);
}

#[test]
fn rule_that_cannot_be_honoured_is_closed_and_the_others_are_served() {
    let mut cluster = Cluster::new();
    let mut spec = route("shop.test", "web");
    let rule = |path: Value, filters: Value| json!({ "matches": [{ "path": path }], "filters": filters, "backendRefs": spec["rules"][0]["backendRefs"] });
    spec["rules"] = json!([
        rule(json!({ "value": "/admin" }), json!([{ "type": "ExternalAuth" }])),
        rule(json!({ "type": "RegularExpression", "value": "(" }), Value::Null),
        rule(json!({ "value": "/" }), Value::Null),
    ]);
    cluster.put(Kind::HttpRoute, "a/shop", spec);
    assert_eq!(
        (cluster.ask("http://shop.test/admin"), cluster.ask("http://shop.test/")),
        (Err(Reason::NoBackend), Ok("a/web:80".into()))
    );
    assert!(cluster.condition("a/shop", "PartiallyInvalid").starts_with("True UnsupportedValue: Dropped Rule 1"));
}

#[test]
fn policies_of_a_gateway_and_a_route_apply_together_or_close_the_route() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    cluster.secret("infra/users", &[("auth", &format!("\u{feff}# staff\r\n{ANN}\r\n"))]);
    let limit = json!([{ "rate": "5/s" }]);
    let wide = json!({ "sources": ["10.0.0.0/8"], "rateLimit": limit, "basicAuth": { "secretName": "users" } });
    cluster.policy("infra/all", ("Gateway", "edge"), wide);
    cluster.policy(
        "a/own",
        ("HTTPRoute", "shop"),
        json!({ "sources": ["10.1.0.0/16", "192.0.2.0/24"], "rateLimit": limit, "cache": true }),
    );
    let entry = cluster.ask_at(("infra/edge-overlay", "http"), "http://shop.test/", &[]).unwrap();
    assert_eq!(
        [&entry.rule["sources"], &entry.rule["basic_auth"], &entry.rule["cache"]],
        [&json!(["10.1.0.0/16"]), &json!([ANN]), &json!(true)]
    );
    assert_eq!(entry.limit_owners, ["RoutePolicy infra/all", "RoutePolicy a/own"]);

    let jwt = json!({ "issuer": "i", "audience": "a", "keysUrl": "https://id.test/keys" });
    for spec in [json!({ "jwt": jwt }), json!({ "sources": ["192.0.2.0/24"] }), json!({ "maxBody": "much" })] {
        cluster.policy("a/own", ("HTTPRoute", "shop"), spec);
        assert_eq!(cluster.ask("http://shop.test/"), Err(Reason::NoBackend));
        assert!(cluster.condition("a/shop", "PartiallyInvalid").contains("RoutePolicy a/own"));
    }
    cluster.secret("infra/users", &[("auth", "ann:hunter2")]);
    let told = condition_text(&cluster.status(Kind::RoutePolicy, "infra/all").unwrap()["ancestors"][0], "Accepted");
    assert!(told.starts_with("False Invalid") && told.contains("bcrypt") && !told.contains("hunter2"), "{told}");
}

#[test]
fn endpoints_that_are_leaving_get_requests_only_if_no_other_does() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    let endpoint = |address: &str, is_ready: bool| json!({ "addresses": [address], "conditions": { "ready": is_ready, "serving": true, "terminating": !is_ready } });
    let mut weights = |endpoints: Value| {
        let metadata = json!({ "labels": { "kubernetes.io/service-name": "web" } });
        let slice = json!({ "metadata": metadata, "endpoints": endpoints, "ports": [{ "name": "", "port": 8080 }] });
        cluster.put_whole(Kind::EndpointSlice, "a/web-1", slice);
        let instances = Arc::clone(&cluster.state.published[&key("infra/edge-overlay")].instances);
        instances["a/web:80"].iter().map(|it| it.weight).collect::<Vec<_>>()
    };
    assert_eq!(
        weights(json!([endpoint("10.0.0.1", false), endpoint("10.0.0.2", true), endpoint("127.0.0.1", true)])),
        [0, 1]
    );
    assert_eq!(weights(json!([endpoint("10.0.0.1", false)])), [1]);
}

#[test]
fn every_gateway_has_a_name_of_its_own_that_a_service_can_have() {
    let names = ["web", "a.b", "a-b", "1st", &"x".repeat(253), &"x".repeat(252)]
        .map(|it| workload::name_for(&ObjectKey::new("n", it)).name);
    assert_eq!(names[0], "web-overlay");
    assert_eq!(names.iter().collect::<std::collections::BTreeSet<_>>().len(), names.len());
    assert!(
        names.iter().all(|it| it.len() <= 63 && !it.contains('.') && it.starts_with(char::is_alphabetic)),
        "{names:?}"
    );
}

#[test]
fn older_route_that_becomes_a_wildcard_evicts_nobody() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "b/old", route("old.test", "web"));
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    cluster.put(Kind::HttpRoute, "b/old", route("*.test", "web"));
    cluster.put(Kind::HttpRoute, "a/late", route("late.test", "web"));
    assert_eq!(
        [cluster.ask("http://shop.test/").unwrap(), cluster.ask("http://late.test/").unwrap()],
        ["a/web:80", "b/web:80"]
    );
}

#[test]
fn listener_neither_takes_a_strangers_host_nor_leaves_its_own_to_a_wider_one() {
    let mut cluster = Cluster::new();
    cluster.certificate("infra/wide", "*.test");
    let https = |name: &str, host: &str| {
        let (tls, all) = (json!({ "certificateRefs": [{ "name": name }] }), json!({ "namespaces": { "from": "All" } }));
        json!({ "name": name, "port": 443, "protocol": "HTTPS", "hostname": host, "tls": tls, "allowedRoutes": all })
    };
    let listeners = [https("wide", "*.test"), https("keyless", "admin.test")];
    let spec = json!({ "gatewayClassName": "overlay", "listeners": listeners, "allowedListeners": { "namespaces": { "from": "All" } } });
    cluster.put(Kind::Gateway, "infra/edge", spec);
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    cluster.certificate("b/own", "shop.test");
    let listeners = [https("own", "shop.test"), https("own", "free.test")];
    cluster.put(
        Kind::ListenerSet,
        "b/set",
        json!({ "parentRef": { "namespace": "infra", "name": "edge" }, "listeners": listeners }),
    );
    let served = cluster.state.published[&key("infra/edge-overlay")].plan.listeners.iter();
    let served: Vec<_> = served.map(|it| (it.hostname.as_str(), it.certificates.len())).collect();
    assert_eq!(served, [("*.test", 1), ("free.test", 1), ("admin.test", 0)]);
}

#[test]
fn invalid_match_of_a_protected_rule_does_not_fall_to_an_open_one() {
    let mut cluster = Cluster::new();
    let mut spec = route("shop.test", "web");
    let open = spec["rules"][0].clone();
    spec["rules"][0]["matches"] =
        json!([{ "path": { "type": "RegularExpression", "value": "/admins?(?!/health).*" } }]);
    cluster.put(Kind::HttpRoute, "a/admin", spec.clone());
    spec["rules"][0] = open;
    cluster.put(Kind::HttpRoute, "a/open", spec);
    cluster.policy("a/staff", ("HTTPRoute", "admin"), json!({ "sources": ["10.0.0.0/8"] }));
    assert_eq!(
        (cluster.ask("http://shop.test/admin"), cluster.ask("http://shop.test/")),
        (Err(Reason::NoBackend), Ok("a/web:80".into()))
    );
}

#[test]
fn solver_of_cert_manager_gets_its_path_although_the_host_redirects_and_has_no_certificate_yet() {
    let mut cluster = Cluster::new();
    let tls = json!({ "certificateRefs": [{ "name": "not-yet" }] });
    cluster.gateway("infra/edge", &[json!({ "name": "https", "port": 443, "protocol": "HTTPS", "tls": tls })]);
    let (mut redirect, mut solver) = (route("shop.test", "web"), route("shop.test", "web"));
    redirect["rules"] =
        json!([{ "filters": [{ "type": "RequestRedirect", "requestRedirect": { "scheme": "https" } }] }]);
    solver["rules"][0]["matches"] =
        json!([{ "path": { "type": "Exact", "value": "/.well-known/acme-challenge/t-_1" } }]);
    cluster.put(Kind::HttpRoute, "a/redirect", redirect);
    cluster.put(Kind::HttpRoute, "infra/solver", solver);
    assert_eq!(cluster.ask("http://shop.test/.well-known/acme-challenge/t-_1").unwrap(), "infra/web:80");
    assert!(
        cluster.ask_at(("infra/edge-overlay", "http"), "http://shop.test/", &[]).unwrap().rule.contains_key("redirect")
    );
}
