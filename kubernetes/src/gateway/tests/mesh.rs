//! Routes whose parent is a Service, as far as the tables that a node's agent makes of them.

use k8s_openapi::api::core::v1::ConfigMap;
use overlay_routes::rule::UpstreamProtocol;
use overlay_wire::kubernetes::{MeshPort, MeshRoutes};

use super::*;
use crate::tables::reduce::ParsedResource;
use crate::tables::reduce::mesh::MESH_LABEL;
use crate::tables::{RecordUpdate, ServiceStore};

const SWITCH: &str = "overlay-system/overlay-mesh";

/// A route of the Service `a/api`. `parent` has the other fields of the reference.
fn of_api(mut parent: Value, backend: &str) -> Value {
    (parent["group"], parent["kind"], parent["namespace"], parent["name"]) =
        (json!(""), json!("Service"), json!("a"), json!("api"));
    let backend = json!({ "namespace": key(backend).namespace, "name": key(backend).name, "port": 80 });
    json!({ "parentRefs": [parent], "rules": [{ "matches": [{ "path": { "value": "/items" } }], "backendRefs": [backend] }] })
}

impl Cluster {
    /// The mesh is on, and `api` has the ports 80 for HTTP, 81 without a declaration and 5432 for something else.
    fn with_mesh() -> Self {
        let mut cluster = Self::new();
        cluster.put_whole(
            Kind::ConfigMap,
            SWITCH,
            json!({ "metadata": { "labels": { MESH_LABEL: "" } }, "data": { "settings": "{}" } }),
        );
        let ports = json!([
            { "name": "http", "port": 80, "appProtocol": "http" },
            { "name": "other", "port": 81 },
            { "name": "db", "port": 5432, "appProtocol": "postgresql" },
        ]);
        for name in ["a/api", "a/next", "b/api"] {
            cluster.put(Kind::Service, name, json!({ "clusterIP": "10.96.0.9", "ports": ports }));
        }
        cluster
    }

    /// Writes the ConfigMaps, and returns the ports of `a/api` that an agent reads from them.
    fn ports(&mut self) -> Vec<MeshPort> {
        let mut store = ServiceStore::default();
        for (key, routes) in self.state.outcome.mesh.clone() {
            let metadata = json!({ "namespace": key.namespace, "name": key.name, "labels": { MESH_LABEL: "" } });
            let object = json!({ "metadata": metadata, "data": { "routes": routes } });
            self.put_whole(Kind::ConfigMap, &key.to_string(), object.clone());
            let parsed: ParsedResource<ConfigMap> = serde_json::from_value(object).unwrap();
            store.update_mesh(RecordUpdate::One(parsed.key(), parsed.record("n1")));
        }
        let routes: Option<MeshRoutes> = store.take_difference().and_then(|mut it| it.mesh.remove("a/api")?);
        routes.unwrap_or_default().ports
    }

    /// The rule that takes a request from a namespace at the first port.
    fn ask_from(&mut self, namespace: &str, path: &str) -> Result<RuleEntry, Reason> {
        let plans = self.ports().remove(0).plans;
        let (plan, site) = SitePlan::parse(plans.get(namespace).unwrap_or(&plans[""])).unwrap();
        let entry = plan.entries[site.find(&hyper::Request::get(path).body(()).unwrap().into_parts().0)?].clone();
        entry.refusal().map_or(Ok(entry), Err)
    }

    fn pool_for(&mut self, namespace: &str, path: &str) -> Result<String, Reason> {
        self.ask_from(namespace, path)?.backends[0].pool.clone().ok_or(Reason::NoBackend)
    }
}

#[test]
fn route_of_a_service_is_accepted_once_its_config_map_is_written_and_only_while_the_mesh_is_on() {
    let mut cluster = Cluster::with_mesh();
    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({}), "a/next"));
    assert_eq!(cluster.status(Kind::HttpRoute, "a/api"), None);
    let ports = cluster.ports();
    assert!(cluster.condition("a/api", "Accepted").starts_with("True"));
    assert_eq!(ports.iter().map(|it| it.port).collect::<Vec<_>>(), [80, 81]);
    assert_eq!(ports[0].pools["a/next:80"], ("a/next".to_owned(), "http".to_owned()));
    let entry = cluster.ask_from("b", "/items/1").unwrap();
    assert_eq!((entry.backends[0].protocol, &entry.rule["timeout"]), (UpstreamProtocol::Same, &json!("1h")));
    assert_eq!(cluster.pool_for("b", "/other"), Err(Reason::NoRule));

    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({ "sectionName": "http", "port": 81 }), "a/next"));
    assert!(cluster.condition("a/api", "Accepted").starts_with("False NoMatchingParent") && cluster.ports().is_empty());
    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({ "sectionName": "db" }), "a/next"));
    assert_eq!(cluster.ports()[0].port, 5432);
    cluster.delete(Kind::ConfigMap, SWITCH);
    assert!(cluster.ports().is_empty());
}

#[test]
fn consumer_changes_only_its_own_requests_and_cannot_declare_http_for_the_owner() {
    let mut cluster = Cluster::with_mesh();
    cluster.put(Kind::HttpRoute, "b/mine", of_api(json!({ "port": 81 }), "a/next"));
    assert!(cluster.condition("b/mine", "Accepted").starts_with("False NotAllowed") && cluster.ports().is_empty());
    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({ "port": 81 }), "a/api"));
    assert_eq!(["b", "c"].map(|it| cluster.pool_for(it, "/items").unwrap()), ["a/next:80", "a/api:80"]);

    cluster.delete(Kind::HttpRoute, "a/api");
    cluster.put(Kind::HttpRoute, "b/mine", of_api(json!({}), "a/next"));
    assert_eq!(cluster.ports().len(), 1);
    assert_eq!(["b", "c"].map(|it| cluster.pool_for(it, "/other")), [Err(Reason::NoRule), Ok("a/api:80".to_owned())]);
}

#[test]
fn producer_needs_a_grant_to_send_its_clients_to_another_namespace() {
    let mut cluster = Cluster::with_mesh();
    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({}), "b/api"));
    assert_eq!(cluster.pool_for("c", "/items"), Err(Reason::NoBackend));
    assert!(cluster.condition("a/api", "ResolvedRefs").starts_with("False RefNotPermitted"));
    let from = json!([{ "group": GROUP, "kind": "HTTPRoute", "namespace": "a" }]);
    cluster.put(Kind::ReferenceGrant, "b/grant", json!({ "from": from, "to": [{ "group": "", "kind": "Service" }] }));
    assert_eq!(cluster.pool_for("c", "/items").unwrap(), "b/api:80");
}

#[test]
fn policy_applies_in_the_mesh_but_nothing_from_a_secret_reaches_the_nodes() {
    let mut cluster = Cluster::with_mesh();
    cluster.put(Kind::HttpRoute, "a/api", of_api(json!({}), "a/api"));
    let spec = json!({ "maxRequests": 7, "retry": { "unsafeMethods": true }, "fault": { "status": 503 } });
    cluster.policy("a/first", ("HTTPRoute", "api"), spec);
    cluster.policy("a/second", ("HTTPRoute", "api"), json!({ "maxRequests": 70 }));
    let rule = cluster.ask_from("b", "/items").unwrap().to_rule().unwrap();
    assert_eq!((rule.max_requests.unwrap().get(), rule.fault.unwrap().status), (7, Some(503)));
    assert!(rule.retry.unwrap().unsafe_methods);

    cluster.secret("a/users", &[("auth", ANN)]);
    cluster.policy("a/second", ("HTTPRoute", "api"), json!({ "basicAuth": { "secretName": "users" } }));
    assert_eq!(cluster.pool_for("b", "/items"), Err(Reason::NoBackend));
    assert!(cluster.condition("a/api", "PartiallyInvalid").contains("basicAuth"));
    assert!(cluster.state.outcome.mesh.values().all(|text| !text.contains("$2y$")));
    let jwt = json!({ "issuer": "i", "audience": "a", "keysUrl": "https://keys.test/" });
    cluster.policy("a/second", ("HTTPRoute", "api"), json!({ "jwt": jwt }));
    assert_eq!(cluster.pool_for("b", "/items"), Err(Reason::NoBackend));
    assert!(cluster.condition("a/api", "PartiallyInvalid").contains("only at a Gateway"));
}

#[test]
fn large_routes_of_a_stranger_leave_room_for_the_owner_and_for_the_tables() {
    let mut cluster = Cluster::with_mesh();
    for (number, namespace) in (0..80).map(|number| (number, "b")).chain([(80, "a")]) {
        let mut spec = of_api(json!({ "port": 80 }), "a/next");
        spec["rules"][0]["matches"][0]["headers"] = json!([{ "name": "x-long", "value": "\"".repeat(4000) }]);
        cluster.put(Kind::HttpRoute, &format!("{namespace}/r{number}"), spec);
    }
    assert_eq!(cluster.ports().len(), 1);
    assert!(["b/r0", "a/r80"].iter().all(|name| cluster.condition(name, "Accepted").starts_with("True")));
    assert!(cluster.condition("b/r79", "Accepted").starts_with("False TooManyRules"));
}

#[test]
fn rule_of_a_service_is_closed_until_its_demanded_policy_exists() {
    let mut cluster = Cluster::with_mesh();
    let mut spec = of_api(json!({}), "a/next");
    spec["rules"][0]["filters"] = policies::demanding("limit");
    cluster.put(Kind::HttpRoute, "a/api", spec);
    assert_eq!(cluster.pool_for("b", "/items"), Err(Reason::NoBackend));
    assert!(cluster.condition("a/api", "ResolvedRefs").starts_with("False PolicyNotFound"));

    cluster.put(Kind::RoutePolicy, "a/limit", json!({ "rateLimit": [{ "rate": "5/s" }] }));
    assert_eq!(cluster.ask_from("b", "/items").unwrap().limit_owners, ["RoutePolicy a/limit"]);
}
