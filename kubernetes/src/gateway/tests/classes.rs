//! Classes of Ingresses, and the values that define them.

use super::*;
use crate::gateway::kind::PROXY_LABEL;

const SHARED: &str = "overlay-system/overlay-ingress";
const INTERNAL: &str = "overlay-system/overlay-ingress-internal";
const HAND_MADE: &str = "overlay.internal/ingress";
const OF_THE_CHART: &str = "overlay.internal/separate-ingress";

fn ingress(class: Option<&str>) -> Value {
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    let paths = json!([{ "path": "/", "pathType": "Prefix", "backend": backend }]);
    json!({ "ingressClassName": class, "rules": [{ "host": "shop.test", "http": { "paths": paths } }] })
}

impl Cluster {
    /// The IngressClass `internal`, and its Ingress `a/private`.
    fn with_internal_class(controller: &str) -> Self {
        let mut cluster = Self::new();
        cluster.put(Kind::IngressClass, "internal", json!({ "controller": controller }));
        cluster.put(Kind::Ingress, "a/private", ingress(Some("internal")));
        cluster
    }

    fn shop_at(&self, proxies: &str) -> Option<String> {
        self.ask_at((proxies, "http"), "http://shop.test/", &[]).ok()?.backends[0].pool.clone()
    }

    fn notices(&self) -> String {
        self.state.outcome.notices.iter().map(|notice| notice.message.as_str()).collect()
    }

    fn give_balancer(&mut self, proxies: &str) {
        let status = json!({ "loadBalancer": { "ingress": [{ "ip": "192.0.2.1" }] } });
        let service = json!({ "metadata": { "labels": { PROXY_LABEL: "" } }, "status": status });
        self.put_whole(Kind::Service, proxies, service);
        self.state.sessions.insert(key(proxies), [(1, u64::MAX)].into());
    }
}

#[test]
fn each_class_has_its_own_hosts_keys_and_settings() {
    let mut cluster = Cluster::with_internal_class(OF_THE_CHART);
    cluster.put(Kind::Ingress, "b/public", ingress(Some("overlay")));
    let private_key = cluster.certificate("infra/wide", "*.test");
    cluster.install(json!({
        "proxy": { "trusted": ["10.0.0.0/8"], "access_log": true },
        "ingressServiceAnnotations": { "overlay/addresses": "192.0.2.80" },
        "classes": { "internal": { "defaultCertificate": "infra/wide", "proxy": { "trusted": [] } }, "gone": null },
    }));

    assert_eq!([SHARED, INTERNAL].map(|proxies| cluster.shop_at(proxies).unwrap()), ["b/web:80", "a/web:80"]);
    assert_eq!(cluster.settings.proxy_text(&key(INTERNAL)), r#"{"access_log":true,"hosts":"pod"}"#);
    assert!(cluster.settings.proxy_text(&key(SHARED)).contains("10.0.0.0/8"));
    assert_eq!(cluster.notices(), "");

    let asks_for_address = |proxies| cluster.applied(Kind::Service, proxies).to_string().contains("192.0.2.80");
    assert_eq!([SHARED, INTERNAL].map(asks_for_address), [true, false]);

    let has_key = |proxies| {
        let listeners = &cluster.state.published[&key(proxies)].plan.listeners;
        listeners.iter().flat_map(|listener| &listener.certificates).any(|certificate| certificate.key == private_key)
    };
    assert_eq!([SHARED, INTERNAL].map(has_key), [false, true]);
}

#[test]
fn class_of_the_chart_is_not_served_by_a_controller_without_its_values() {
    let cluster = Cluster::with_internal_class(OF_THE_CHART);
    assert_eq!(cluster.shop_at(SHARED), None);
    assert!(cluster.notices().contains("is not served"));
}

#[test]
fn hand_made_class_shares_the_address_until_it_is_parted_and_never_again() {
    let mut cluster = Cluster::with_internal_class(HAND_MADE);
    assert!(cluster.shop_at(SHARED).is_some() && cluster.notices().contains("gateway.classes"));

    cluster.install(json!({ "classes": { "internal": {} } }));
    cluster.write_objects();
    assert!(cluster.shop_at(SHARED).is_none() && cluster.shop_at(INTERNAL).is_some());

    cluster.install(json!({}));
    cluster.write_objects();
    assert_eq!(cluster.shop_at(SHARED), None);
}

#[test]
fn removed_class_loses_its_proxies_at_once_and_its_address_with_the_last_ingress() {
    let mut cluster = Cluster::with_internal_class(OF_THE_CHART);
    cluster.install(json!({ "classes": { "internal": {} } }));
    cluster.write_objects();

    cluster.install(json!({ "isMeshOnly": true }));
    cluster.write_objects();
    assert_eq!(cluster.kinds_of(INTERNAL), workload::KINDS);

    cluster.install(json!({}));
    cluster.write_objects();
    assert_eq!(cluster.kinds_of(INTERNAL), [Kind::Service]);

    cluster.delete(Kind::Ingress, "a/private");
    cluster.write_objects();
    assert_eq!(cluster.kinds_of(INTERNAL), []);
}

#[test]
fn ingress_without_a_class_goes_to_one_default_and_outlasts_the_ingress_class() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::Ingress, "a/plain", ingress(None));
    assert_eq!(cluster.shop_at(SHARED), None);

    let metadata = json!({ "annotations": { "ingressclass.kubernetes.io/is-default-class": "true" } });
    let class = json!({ "metadata": metadata, "spec": { "controller": HAND_MADE } });
    cluster.put_whole(Kind::IngressClass, "overlay", class);
    cluster.install(json!({ "classes": { "internal": { "default": true } } }));
    assert!(cluster.shop_at(SHARED).is_none() && cluster.shop_at(INTERNAL).is_some());

    cluster.install(json!({}));
    cluster.delete(Kind::IngressClass, "overlay");
    assert!(cluster.shop_at(SHARED).is_some());
    assert!(cluster.applied(Kind::Service, SHARED)["metadata"]["ownerReferences"].is_null());
}

#[test]
fn class_of_another_controller_is_served_but_keeps_its_statuses() {
    let mut cluster = Cluster::with_internal_class("k8s.io/ingress-nginx");
    cluster.install(json!({ "classes": { "internal": {} } }));
    cluster.give_balancer(INTERNAL);
    assert!(cluster.shop_at(INTERNAL).is_some());
    assert_eq!(cluster.status(Kind::Ingress, "a/private"), None);

    cluster.delete(Kind::IngressClass, "internal");
    assert_eq!(cluster.status(Kind::Ingress, "a/private").unwrap()["loadBalancer"]["ingress"][0]["ip"], "192.0.2.1");
}

#[test]
fn ingress_that_has_left_loses_only_an_address_that_we_wrote() {
    let mut cluster = Cluster::new();
    cluster.give_balancer(SHARED);
    for (manager, ip, is_cleared) in [
        ("overlay-gateway", "192.0.2.9", true),
        ("unknown", "192.0.2.1", true),
        ("unknown", "192.0.2.9", false),
        ("traefik", "192.0.2.1", false),
    ] {
        let object = json!({
            "metadata": { "managedFields": [{ "manager": "helm" }, { "manager": manager, "subresource": "status" }] },
            "spec": ingress(Some("other")),
            "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } },
        });
        cluster.put_whole(Kind::Ingress, "a/left", object);
        assert_eq!(cluster.status(Kind::Ingress, "a/left").is_some(), is_cleared, "{manager} {ip}");
    }
}

#[test]
fn refused_ingress_keeps_only_our_address_and_only_for_its_own_hosts() {
    let mut cluster = Cluster::new();
    cluster.give_balancer(SHARED);
    let mut spec = ingress(Some("overlay"));
    spec["rules"][0]["host"] = "own.test".into();
    cluster.put(Kind::Ingress, "a/holder", spec.clone());

    for (name, ip, is_cleared) in
        [("a/own", "192.0.2.1", false), ("a/moved", "192.0.2.9", true), ("b/stranger", "192.0.2.1", true)]
    {
        let object = json!({
            "metadata": { "annotations": { "nginx.ingress.kubernetes.io/auth-type": "basic" } },
            "spec": spec,
            "status": { "loadBalancer": { "ingress": [{ "ip": ip }] } },
        });
        cluster.put_whole(Kind::Ingress, name, object);
        let status = cluster.status(Kind::Ingress, name);
        assert_eq!(status.map(|status| status.to_string().contains("192.0.2")), is_cleared.then_some(false), "{name}");
    }
}

#[test]
fn wrong_value_is_named_at_the_start() {
    for (class, named) in [
        (json!({ "proxy": { "trusted": ["10.0.0.1/8"] } }), "gateway.classes.x.proxy"),
        (json!({ "proxy": { "ports": [1, 2] } }), "it has ports"),
        (json!({ "service": { "type": "NodePort" } }), "would not protect"),
        (json!({ "service": { "externalIPs": ["300.0.0.1"] } }), "300.0.0.1"),
        (json!({ "annotations": { "proxy-body-size": "much" } }), "proxy-body-size"),
    ] {
        let values = json!({ "service": { "loadBalancerSourceRanges": ["10.0.0.0/8"] }, "classes": { "x": class } });
        let error = format!("{:#}", GatewaySettings::read(values).unwrap_err());
        assert!(error.contains(named), "{error}");
    }
}

#[test]
fn no_two_sets_of_proxies_have_one_name() {
    let mut cluster = Cluster::new();
    cluster.install(json!({ "classes": { "a.b": {}, "a-b": {}, "x".repeat(253): {}, "x-overlay": {} } }));
    let names = || cluster.state.outcome.proxies.keys().filter(|key| key.name.starts_with("overlay-ingress-"));
    assert!(names().count() == 4 && names().all(|key| key.name.len() <= 63 && !key.name.contains('.')));

    cluster.gateway("overlay-system/overlay-ingress-x", &[]);
    let status = cluster.status(Kind::Gateway, "overlay-system/overlay-ingress-x").unwrap();
    assert!(condition_text(&status, "Accepted").starts_with("False"));
}

#[test]
fn only_the_proxies_of_ingresses_get_a_volume_for_uploads() {
    let mut cluster = Cluster::with_internal_class(OF_THE_CHART);
    cluster.put(Kind::Ingress, "b/public", ingress(Some("overlay")));
    cluster.install(json!({ "classes": { "internal": { "annotations": { "proxy-request-buffering": "off" } } } }));

    let has_volume = |proxies| cluster.applied(Kind::Deployment, proxies).to_string().contains("emptyDir");
    assert_eq!([SHARED, INTERNAL, "infra/edge-overlay"].map(has_volume), [true, true, false]);
}

#[test]
fn foreign_protection_is_refused_whatever_the_values_say() {
    let stored = json!({ "overlay": { "refuseForeignProtections": false } });
    for classes in [json!({}), json!({ "overlay": {} }), stored] {
        let mut cluster = Cluster::new();
        let annotations = json!({ "traefik.ingress.kubernetes.io/router.middlewares": "b-login@kubernetescrd" });
        let object = json!({ "metadata": { "annotations": annotations }, "spec": ingress(Some("overlay")) });
        cluster.put_whole(Kind::Ingress, "b/public", object);
        cluster.install(json!({ "classes": classes }));

        let refusal = cluster.refusal("b/public").unwrap_or_default();
        assert!(refusal.contains("another controller's protection"), "{classes}: {refusal}");
    }
}
