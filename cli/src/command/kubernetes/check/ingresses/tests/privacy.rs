//! A move must not give an Ingress an address that more clients reach than its old one.

use super::*;

impl Cluster {
    fn target(&self, name: &str) -> String {
        self.check().ingresses.into_iter().find(|ingress| ingress.name == format!("a/{name}")).unwrap().target
    }

    fn remove(&mut self, kind: &str, key: &str) {
        self.objects.retain(|object| object["kind"] != kind || full_name(object) != key);
    }

    /// Installs the printed values, with changes to the Service of the class `overlay`.
    fn install(&mut self, service: &Value) {
        let mut values = self.check().values["gateway"].take();
        merge(&mut values["classes"]["overlay"]["service"], service);
        self.installed = Some(values);
    }

    fn add_classless(&mut self, name: &str) {
        self.add_ingress(name, "", &[]);
        self.objects.last_mut().unwrap()["spec"]["ingressClassName"].take();
    }

    fn set_default_class(&mut self, class: &str, controller: &str) {
        let metadata = json!({ "annotations": { "ingressclass.kubernetes.io/is-default-class": "true" } });
        self.set(
            "IngressClass",
            &format!("/{class}"),
            json!({ "metadata": metadata, "spec": { "controller": controller } }),
        );
    }
}

#[test]
fn main_class_in_use_takes_only_the_class_that_it_replaces() {
    let mut cluster = Cluster { installed: Some(json!({})), ..Cluster::with(json!({})) };
    assert_eq!(cluster.target("web"), "overlay");

    cluster.add_ingress("shop", "overlay", &[]);
    assert_eq!(cluster.target("web"), "overlay-nginx");
    assert!(cluster.values("overlay").is_null());
    cluster.expect_finding("the class overlay is in use");

    for (replaced, target) in [("public", "overlay-nginx"), ("nginx", "overlay")] {
        cluster.installed = Some(json!({ "classes": { "overlay": { "replaces": replaced } } }));
        assert_eq!(cluster.target("web"), target);
    }
}

#[test]
fn class_without_a_known_service_stays_inside_until_the_user_chooses() {
    let unreadable = Cluster { forbidden: "Service", ..Cluster::with(json!({})) };
    assert_eq!(unreadable.values("overlay")["service"]["type"], "ClusterIP");

    for missing in ["Service", "Deployment"] {
        let mut cluster = Cluster::with(json!({}));
        cluster.remove(missing, "nginx/controller");
        assert_eq!(cluster.values("overlay")["service"]["type"], "ClusterIP");

        let chosen = json!({ "type": "LoadBalancer", "labels": { "pool": "office" } });
        cluster.install(&chosen);
        assert_eq!(cluster.values("overlay")["service"], chosen);
    }
}

#[test]
fn host_port_at_one_address_is_a_difference() {
    let mut cluster = Cluster::with(json!({}));
    cluster.set("Service", "nginx/controller", json!({ "spec": { "type": "ClusterIP" } }));
    for (address, verdict, expected) in [("0.0.0.0", Same, &[][..]), ("10.0.0.1", Different, &["hostIP 10.0.0.1"])] {
        let port = &mut cluster.objects[0]["spec"]["template"]["spec"]["containers"][0]["ports"][0];
        merge(port, &json!({ "hostPort": 80, "hostIP": address }));

        cluster.expect("web", verdict, expected);
        assert_eq!(cluster.values("overlay")["service"], json!({ "type": "ClusterIP" }));
    }
}

#[test]
fn each_changed_value_of_the_service_is_a_difference() {
    let mut cluster = Cluster::with(json!({}));
    let metadata = json!({ "annotations": { "internal": "true", "size": "2" }, "labels": { "pool": "office" } });
    let spec = json!({ "loadBalancerClass": "inner", "externalTrafficPolicy": "Local", "loadBalancerSourceRanges": ["10.0.0.0/8"] });
    cluster.set("Service", "nginx/controller", json!({ "metadata": metadata, "spec": spec }));
    cluster.add_ingress("moved", "overlay", &[]);
    cluster.install(&json!({ "loadBalancerSourceRanges": ["10.1.0.0/16"] }));
    cluster.expect("moved", Same, &[]);

    for (field, value) in [
        ("type", json!("ClusterIP")),
        ("annotations", json!({ "internal": "false" })),
        ("labels", json!({ "pool": "world" })),
        ("loadBalancerClass", json!("outer")),
        ("externalTrafficPolicy", json!("Cluster")),
        ("loadBalancerSourceRanges", json!(["0.0.0.0/0"])),
        ("loadBalancerSourceRanges", json!([])),
    ] {
        cluster.install(&json!({ field: value }));
        cluster.expect("moved", Different, &[&format!("service.{field}")]);
    }
}

#[test]
fn classless_ingress_follows_the_default_class_of_another_controller() {
    let mut cluster = Cluster::with(json!({}));
    cluster.install(&json!({}));
    cluster.set_default_class("traefik", "traefik.io/ingress-controller");
    cluster.add_classless("admin");

    assert_eq!(cluster.target("admin"), "overlay-traefik");
    cluster.expect("admin", Different, &["traefik.io"]);
}

#[test]
fn classless_ingress_of_a_private_controller_does_not_belong_to_our_default() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("internal", &["--watch-ingress-without-class"]);
    cluster.add_classless("admin");
    cluster.install(&json!({}));
    cluster.expect("admin", Same, &[]);

    cluster.set_default_class("overlay", "overlay.internal/ingress");
    assert_eq!(cluster.target("admin"), "overlay-internal");
    cluster.expect("admin", Different, &["the default class overlay publishes it"]);
}

#[test]
fn source_ranges_are_tidied_and_never_widened() {
    let mut cluster = Cluster::with(json!({}));
    let mut carried = |ranges: &[&str]| {
        cluster.set("Service", "nginx/controller", json!({ "spec": { "loadBalancerSourceRanges": ranges } }));
        cluster.values("overlay")["service"].take()
    };

    let tidied = carried(&[" 10.1.2.3/8 ", "FD00::1/64", "192.0.2.1/32"]);
    assert_eq!(tidied["loadBalancerSourceRanges"], json!(["10.0.0.0/8", "fd00::/64", "192.0.2.1/32"]));
    assert_eq!(carried(&["010.0.0.0/8"]), json!({ "type": "ClusterIP" }));
    cluster.expect("web", Different, &["010.0.0.0/8"]);
}

#[test]
fn service_with_external_addresses_counts_as_exposed() {
    let mut cluster = Cluster::with(json!({}));
    let spec = json!({ "type": "ClusterIP", "selector": { "app": "nginx" }, "ports": [{ "port": 80 }] });
    cluster.set("Service", "nginx/office", json!({ "spec": spec }));
    assert!(cluster.check().is_all_same());

    cluster.set("Service", "nginx/office", json!({ "spec": { "externalIPs": ["10.0.0.9"] } }));
    cluster.expect_finding("the clients of nginx/office");
}
