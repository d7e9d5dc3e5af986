//! The objects of the proxies, and the addresses that they give.

use super::*;
use crate::gateway::addresses;
use crate::gateway::writer::changes::{self, ObjectChange, WriteAction};

const EDGE: &str = "infra/edge-overlay";
const SHARED: &str = "overlay-system/overlay-ingress";

impl Cluster {
    /// Restarts the controller with these values of `gateway`.
    pub(super) fn install(&mut self, mut values: Value) {
        values["namespace"] = json!("overlay-system");
        self.settings = GatewaySettings::read(values).unwrap();
        self.put(Kind::Service, "overlay-system/overlay-gateway", json!({ "clusterIP": "10.96.0.2" }));
        self.state.cache = Default::default();
        self.state.stale = Staleness::References;
        self.state.refresh(&self.settings);
    }

    /// Applies and deletes the objects of proxies, as the writer would.
    pub(super) fn write_objects(&mut self) {
        for ObjectChange { object, action } in self.due_changes() {
            let name = object.key.to_string();
            match action {
                WriteAction::ApplyUnlessForeign(manifest) => {
                    self.put_whole(object.kind, &name, manifest.over(&Value::Null))
                }
                WriteAction::Delete { .. } => self.delete(object.kind, &name),
                _ => {}
            }
        }
    }

    pub(super) fn kinds_of(&self, proxies: &str) -> Vec<Kind> {
        workload::KINDS.into_iter().filter(|kind| self.state.objects.metadata(*kind, &key(proxies)).is_some()).collect()
    }

    pub(super) fn applied(&self, kind: Kind, proxies: &str) -> Value {
        self.applied_over(kind, proxies, &Value::Null).unwrap()
    }

    fn applied_over(&self, kind: Kind, proxies: &str, live: &Value) -> Option<Value> {
        let change =
            self.due_changes().into_iter().find(|change| change.object == ObjectId::new(kind, &key(proxies)))?;
        let WriteAction::ApplyUnlessForeign(manifest) = change.action else { return None };
        Some(manifest.over(live))
    }

    fn due_changes(&self) -> Vec<ObjectChange> {
        changes::all(&self.state, &self.settings, "", GracePeriod::Over).collect()
    }

    /// Gives the Gateway parameters, and returns its condition `Accepted`.
    fn set_parameters(&mut self, text: &str) -> String {
        let mut spec = self.specs[&ObjectId::new(Kind::Gateway, &key("infra/edge"))].clone();
        spec["infrastructure"] = json!({
            "parametersRef": { "group": "", "kind": "ConfigMap", "name": "size" },
            "annotations": { "scheme": "public" },
        });
        self.put(Kind::Gateway, "infra/edge", spec);
        self.put_whole(Kind::ConfigMap, "infra/size", json!({ "data": { "proxies.yaml": text } }));
        condition_text(&self.status(Kind::Gateway, "infra/edge").unwrap(), "Accepted")
    }

    fn node(&mut self, name: &str, addresses: &[(&str, &str)]) {
        let addresses: Vec<_> = addresses.iter().map(|(kind, ip)| json!({ "type": kind, "address": ip })).collect();
        let metadata = json!({ "labels": { "kubernetes.io/os": "linux" } });
        self.put_whole(Kind::Node, name, json!({ "metadata": metadata, "status": { "addresses": addresses } }));
    }
}

fn installed(values: Value) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.install(values);
    cluster
}

/// An object in which a manager has set one field of `spec`.
fn edited(manager: &str, field: &str, value: Value) -> Value {
    let managers = json!([{ "manager": manager, "fieldsV1": { "f:spec": { format!("f:{field}"): {} } } }]);
    json!({ "metadata": { "resourceVersion": "7", "managedFields": managers }, "spec": { field: value } })
}

#[test]
fn replicas_are_sent_until_another_manager_owns_them() {
    let cluster = installed(json!({ "replicas": 3 }));
    let sent = |manager| cluster.applied_over(Kind::Deployment, EDGE, &edited(manager, "replicas", json!(4))).unwrap();

    assert_eq!(sent("overlay-gateway")["spec"]["replicas"], 3);
    assert_eq!(sent("overlay-gateway")["metadata"]["resourceVersion"], "7");
    assert_eq!(sent("kubectl")["spec"].get("replicas"), None);
}

#[test]
fn edit_by_hand_stays_unless_a_value_sets_the_field() {
    let live = edited("kubectl-edit", "type", json!("ClusterIP"));
    let mut cluster = installed(json!({ "service": { "loadBalancerClass": "example.com/lb" } }));
    let spec = cluster.applied_over(Kind::Service, EDGE, &live).unwrap()["spec"].take();
    assert_eq!(spec["type"], "ClusterIP");
    assert_eq!([spec.get("loadBalancerClass"), spec.get("externalTrafficPolicy")], [None, None]);

    cluster.write_objects();
    cluster.install(json!({ "service": { "loadBalancerClass": "example.com/lb", "type": "LoadBalancer" } }));
    let spec = cluster.applied_over(Kind::Service, EDGE, &live).unwrap()["spec"].take();
    assert_eq!([&spec["type"], &spec["loadBalancerClass"]], ["LoadBalancer", "example.com/lb"]);
}

#[test]
fn refused_change_is_in_the_status_and_is_written_over_once_taken_back() {
    let mut cluster = installed(json!({}));
    cluster.write_objects();
    assert_eq!(cluster.applied_over(Kind::Service, EDGE, &Value::Null), None);

    cluster.state.write_errors.insert(ObjectId::new(Kind::Service, &key(EDGE)), "may not change".to_owned());
    assert!(
        condition_text(&cluster.status(Kind::Gateway, "infra/edge").unwrap(), "Programmed").ends_with("may not change")
    );
    assert!(cluster.applied_over(Kind::Service, EDGE, &Value::Null).is_some());
}

#[test]
fn budget_gives_way_to_another_one_for_the_same_pods() {
    let mut cluster = installed(json!({}));
    for (application, has_budget) in [("shop", true), ("overlay-proxy", false)] {
        let selector = json!({ "matchLabels": { "app.kubernetes.io/name": application } });
        cluster.put(Kind::DisruptionBudget, "infra/own", json!({ "selector": selector }));
        cluster.write_objects();
        assert_eq!(cluster.kinds_of(EDGE).contains(&Kind::DisruptionBudget), has_budget);
    }
}

#[test]
fn budget_begins_with_the_second_node() {
    let mut cluster = installed(json!({}));
    for (node, has_budget) in [("n1", false), ("n2", true)] {
        cluster.put_whole(Kind::Node, node, json!({ "metadata": {} }));
        cluster.write_objects();
        assert_eq!(cluster.kinds_of(EDGE).contains(&Kind::DisruptionBudget), has_budget);
    }
}

#[test]
fn old_pod_goes_first_only_to_free_host_ports_that_a_new_one_can_take() {
    for (class, unavailable) in [
        (json!({}), 0),
        (json!({ "hostPorts": { "http": 80 } }), 1),
        (json!({ "hostPorts": { "http": 80 }, "nodeSelector": { "no": "such" } }), 0),
    ] {
        let mut cluster = installed(json!({ "classes": { "overlay": class } }));
        cluster.node("n1", &[]);
        let deployment = cluster.applied(Kind::Deployment, SHARED);
        assert_eq!(deployment["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"], unavailable);
    }
}

#[test]
fn addresses_without_a_balancer_follow_the_kind_of_service() {
    let of_nodes = ["10.0.0.2", "192.0.2.1"];
    for (class, expected) in [
        (json!({}), &[][..]),
        (json!({ "service": { "type": "ClusterIP" } }), &["10.96.0.9"]),
        (json!({ "service": { "type": "NodePort" } }), &of_nodes),
        (json!({ "service": { "type": "ClusterIP" }, "hostPorts": { "https": 443 } }), &of_nodes),
        (json!({ "service": { "type": "NodePort", "externalIPs": ["192.0.2.7"] } }), &["192.0.2.7"]),
    ] {
        let mut cluster = installed(json!({ "classes": { "overlay": class } }));
        cluster.node("n1", &[("InternalIP", "10.0.0.1"), ("ExternalIP", "192.0.2.1")]);
        cluster.node("n2", &[("Hostname", "n2"), ("InternalIP", "10.0.0.2")]);
        cluster.node("n3", &[("InternalIP", "10.0.0.3")]);

        let endpoint = |node| json!({ "nodeName": node, "conditions": { "ready": node != "n3" } });
        let endpoints = ["n1", "n1", "n2", "n3"].map(endpoint);
        let metadata = json!({ "labels": { "kubernetes.io/service-name": "overlay-ingress" } });
        cluster.put_whole(Kind::EndpointSlice, SHARED, json!({ "metadata": metadata, "endpoints": endpoints }));

        let mut service = cluster.applied(Kind::Service, SHARED);
        service["spec"]["clusterIP"] = json!("10.96.0.9");
        cluster.put_whole(Kind::Service, SHARED, service);

        let found = addresses::of(&cluster.state.objects, &key(SHARED));
        assert_eq!(found.into_iter().filter_map(|address| address.ip).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn parameters_shape_one_gateway_and_a_later_typo_stops_nothing() {
    let mut cluster = installed(json!({ "service": { "annotations": { "scheme": "private" } } }));
    let accepted =
        cluster.set_parameters("replicas: 5\nresources: { limits: { cpu: 2 } }\nservice: { type: ClusterIP }");
    assert!(accepted.starts_with("True"), "{accepted}");

    let deployment = cluster.applied(Kind::Deployment, EDGE);
    assert_eq!(deployment["spec"]["replicas"], 5);
    assert_eq!(deployment["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"]["cpu"], "2");
    let service = cluster.applied(Kind::Service, EDGE);
    assert_eq!([&service["spec"]["type"], &service["metadata"]["annotations"]["scheme"]], ["ClusterIP", "private"]);

    cluster.write_objects();
    cluster.put(Kind::HttpRoute, "a/shop", route("shop.test", "web"));
    assert!(cluster.set_parameters("replica: 5").starts_with("False InvalidParameters"));
    assert!(cluster.ask("http://shop.test/").is_ok());
    assert_eq!(cluster.applied_over(Kind::Service, EDGE, &Value::Null), None);
}

#[test]
fn parameters_cannot_evade_a_balancer_that_the_chart_configures() {
    for (service, expected) in [
        (json!({}), "True"),
        (json!({ "annotations": { "scheme": "private" } }), "False InvalidParameters"),
        (json!({ "labels": { "pool": "private" } }), "False InvalidParameters"),
        (json!({ "loadBalancerClass": "a/private" }), "False InvalidParameters"),
        (json!({ "loadBalancerSourceRanges": ["10.0.0.0/8"] }), "False InvalidParameters"),
    ] {
        for text in ["service: { type: NodePort }", "service: { loadBalancerClass: a/public }"] {
            let accepted = installed(json!({ "service": service })).set_parameters(text);
            assert!(accepted.starts_with(expected), "{service}, {text}: {accepted}");
        }
    }
}

#[test]
fn parameters_give_a_tenant_no_privilege() {
    let service =
        json!({ "type": "ClusterIP", "loadBalancerClass": "a/b", "loadBalancerSourceRanges": ["10.0.0.0/8"] });
    let mut cluster = installed(json!({ "service": service }));
    for (text, named) in [
        ("tolerations: [{ operator: Exists }]", "tolerations"),
        ("hostPorts: { http: 80 }", "hostPorts"),
        ("resources: { limits: { example.com/gpu: 1 } }", "gpu"),
        ("replicas: 100000", "replicas"),
        ("service: { externalIPs: [192.0.2.1] }", "externalIPs"),
        ("service: { type: LoadBalancer }", "service.type"),
        ("service: { loadBalancerClass: '' }", "service.loadBalancerClass"),
        ("service: { loadBalancerSourceRanges: [] }", "service.loadBalancerSourceRanges"),
        (&"[".repeat(4000), "cannot be used"),
        (&"#".repeat(5000), "longer"),
    ] {
        let accepted = cluster.set_parameters(text);
        assert!(accepted.starts_with("False InvalidParameters") && accepted.contains(named), "{accepted}");
        assert_eq!(cluster.applied_over(Kind::Deployment, EDGE, &Value::Null), None);
    }
}
