//! Each test builds a cluster with ingress-nginx as its chart installs it, and looks at the values and the verdicts.

mod privacy;
mod releases;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_routes::kubernetes::ingress::IngressFidelity::{self, Different, NotCompared, Refused, Same};
use serde_json::{Value, json};

use super::{MigrationReport, NGINX_PREFIX, merge};
use crate::command::kubernetes::check::model::ClusterObjects;
use crate::command::kubernetes::check::named::NamedReference;
use crate::command::kubernetes::check::tests::{controller_with, fresh_cluster};
use crate::command::kubernetes::check::{assess, print};
use crate::command::kubernetes::objects::full_name;

#[derive(Default)]
struct Cluster {
    objects: Vec<Value>,
    /// The kind that may not be read.
    forbidden: &'static str,
    /// The installed value `gateway`.
    installed: Option<Value>,
}

impl Cluster {
    /// ingress-nginx with this ConfigMap, and the Ingress `a/web`.
    fn with(config: Value) -> Self {
        let mut cluster = Self::default();
        cluster.add_nginx("nginx", &[]);
        cluster.set("ConfigMap", "nginx/config", json!({ "data": config }));
        cluster.set("Service", "a/web", json!({ "spec": { "ports": [{ "port": 80 }] } }));
        cluster.add_ingress("web", "nginx", &[]);
        cluster
    }

    /// Creates or patches an object.
    fn set(&mut self, kind: &str, key: &str, patch: Value) {
        let is_it = |object: &Value| object["kind"] == kind && full_name(object) == key;
        if !self.objects.iter().any(is_it) {
            let (namespace, name) = key.split_once('/').unwrap();
            self.objects.push(json!({ "kind": kind, "metadata": { "namespace": namespace, "name": name } }));
        }
        merge(self.objects.iter_mut().find(|object| is_it(object)).unwrap(), &patch);
    }

    /// Installs it in a namespace that is named like its class.
    fn add_nginx(&mut self, class: &str, more: &[&str]) {
        let flags = [format!("--controller-class=k8s.io/{class}"), format!("--ingress-class={class}")];
        let usual = [
            "/nginx-ingress-controller",
            "--configmap=$(POD_NAMESPACE)/config",
            "--election-id=x",
            &flags[0],
            &flags[1],
        ];
        let args = [&usual, more].concat();
        let ports = json!([{ "name": "http", "containerPort": 80 }, { "name": "webhook", "containerPort": 8443 }]);
        let container = json!({ "image": "mirror.test/controller", "args": args, "ports": ports });
        let pod = json!({ "metadata": { "labels": { "app": "nginx" } }, "spec": { "containers": [container] } });
        self.set("Deployment", &format!("{class}/controller"), json!({ "spec": { "template": pod } }));
        self.set("IngressClass", &format!("/{class}"), json!({ "spec": { "controller": format!("k8s.io/{class}") } }));

        for (name, kind, port, target) in
            [("admission", "ClusterIP", 443, "webhook"), ("controller", "LoadBalancer", 80, "http")]
        {
            let spec = json!({ "type": kind, "selector": { "app": "nginx" }, "ports": [{ "port": port, "targetPort": target }] });
            self.set("Service", &format!("{class}/{name}"), json!({ "spec": spec }));
        }
    }

    fn add_ingress(&mut self, name: &str, class: &str, annotations: &[(&str, &str)]) {
        let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
        let paths = json!([{ "path": "/", "pathType": "Prefix", "backend": backend }]);
        let rules = json!([{ "host": format!("{name}.box.test"), "http": { "paths": paths } }]);
        let annotations: Value =
            annotations.iter().map(|(name, value)| (format!("{NGINX_PREFIX}{name}"), *value)).collect();
        let spec = json!({ "ingressClassName": class, "rules": rules });
        self.set("Ingress", &format!("a/{name}"), json!({ "metadata": { "annotations": annotations }, "spec": spec }));
    }

    fn add_secret(&mut self, key: &str, field: &str, text: &str) {
        self.set("Secret", key, json!({ "data": { field: STANDARD.encode(text) } }));
    }

    fn list(&self, kind: &str) -> Result<Vec<&Value>, String> {
        if kind == self.forbidden {
            return Err("Forbidden".to_owned());
        }
        Ok(self.objects.iter().filter(|object| object["kind"] == kind).collect())
    }

    fn check(&self) -> MigrationReport {
        let list = |kind| self.list(kind).map(|items| json!({ "items": items }));
        let mut cluster = fresh_cluster();
        cluster.deployments = list("Deployment");
        cluster.daemon_sets = list("DaemonSet");
        cluster.services = list("Service");
        cluster.ingresses = list("Ingress");
        cluster.ingress_classes = list("IngressClass");
        cluster.network_policies = list("NetworkPolicy");
        if let Some(settings) = &self.installed {
            cluster.gateway_controller = controller_with(settings);
        }

        let data = |NamedReference { kind, key }: &NamedReference| {
            let object = self.list(kind.name())?.into_iter().find(|object| full_name(object) == key.to_string());
            Ok(object.map_or(Value::Null, |object| object["data"].clone()))
        };
        assess(&mut ClusterObjects::read(&cluster), |references| references.iter().map(data).collect())
    }

    fn values(&self, class: &str) -> Value {
        self.check().values["gateway"]["classes"][class].take()
    }

    /// Asserts the verdict on an Ingress, and that it has one reason for each of these words.
    #[track_caller]
    fn expect(&self, name: &str, verdict: IngressFidelity, expected: &[&str]) {
        let report = self.check();
        let found = report.ingresses.iter().find(|ingress| ingress.name == format!("a/{name}")).unwrap();
        assert_eq!((found.verdict, found.reasons.len()), (verdict, expected.len()), "{found:#?}");
        assert!(expected.iter().all(|word| found.reasons.concat().contains(word)), "{found:#?}");
    }

    #[track_caller]
    fn expect_finding(&self, expected: &str) {
        let findings = self.check().findings;
        assert!(findings.iter().any(|finding| finding.why.contains(expected)), "{findings:#?}");
    }
}

#[test]
fn plain_installation_gets_hsts_and_passes() {
    let report = Cluster::with(json!({ "worker-processes": "4", "enable-modsecurity": "false" })).check();
    let annotations = json!({ "hsts": "true" });
    let class = json!({
        "replaces": "nginx", "annotations": annotations, "proxy": { "access_log": true }, "service": { "type": "LoadBalancer" },
    });

    assert_eq!(report.values, json!({ "gateway": { "enabled": true, "classes": { "overlay": class } } }));
    assert!(report.is_all_same(), "{report:#?}");
}

#[test]
fn config_map_and_those_that_it_names_become_values() {
    let mut cluster = Cluster::with(json!({
        "proxy-body-size": "100m", "hsts": "false", "add-headers": "b/headers", "use-forwarded-headers": "true",
        "proxy-real-ip-cidr": "10.1.2.3/8, 192.0.2.1", "disable-access-log": "true",
        "global-auth-url": "http://web.a.svc.cluster.local/verify", "global-auth-response-headers": "X-User",
    }));
    cluster.set("ConfigMap", "b/headers", json!({ "data": { "X-A": "1", "X-B": "$geoip2_city", "X-C": "3" } }));

    let values = cluster.values("overlay");
    let annotations = json!({
        "proxy-body-size": "100m", "hsts": "false", "response-headers": "X-A: 1\nX-C: 3",
        "auth-url": "http://web.a.svc.cluster.local/verify", "auth-response-headers": "X-User",
    });
    assert_eq!(values["annotations"], annotations);
    assert_eq!(
        values["proxy"],
        json!({ "access_log": false, "keep_forwarded": true, "trusted": ["10.0.0.0/8", "192.0.2.1"] })
    );
    cluster.expect("web", Different, &["X-B"]);
}

#[test]
fn lost_or_unknown_setting_is_never_the_same() {
    for (key, value) in [
        ("enable-modsecurity", "true"),
        ("block-user-agents", "bot"),
        ("server-snippet", "access_by_lua_file /x;"),
        ("http-snippet", "deny all;"),
        ("whitelist-source-range", "office"),
        ("global-auth-url", "ldap://x"),
        ("ssl-protocols", "TLSv1.3"),
        ("use-http2", "false"),
        ("new-key", "1"),
        ("new-key", "false"),
        ("compute-full-forwarded-for", "true"),
    ] {
        Cluster::with(json!({ key: value })).expect("web", Different, &[key]);
    }

    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("nginx", &["--new-flag"]);
    cluster.expect("web", Different, &["--new-flag"]);
}

#[test]
fn keys_for_uploads_headers_and_tls_are_carried_unless_ingress_nginx_rejects_their_value() {
    let keys = json!({
        "proxy-request-buffering": "off", "enable-underscores-in-headers": "true", "ignore-invalid-headers": "false",
        "proxy-ssl-location-only": "true", "hsts": "true",
    });
    let cluster = Cluster::with(keys.clone());
    assert_eq!(cluster.values("overlay")["annotations"], keys);
    cluster.expect("web", Same, &[]);

    let cluster = Cluster::with(json!({ "ssl-redirect": "off" }));
    assert!(cluster.values("overlay")["annotations"]["ssl-redirect"].is_null());
    cluster.expect("web", NotCompared, &["ssl-redirect"]);
}

#[test]
fn ingress_that_the_old_controller_may_have_left_out_is_never_the_same() {
    for (config, verdict, expected) in [
        (json!({ "allow-snippet-annotations": "true", "annotations-risk-level": "Critical" }), Same, &[][..]),
        (json!({}), NotCompared, &["allow-snippet-annotations"]),
        (json!({ "allow-snippet-annotations": "false" }), Different, &["allow-snippet-annotations"]),
        (json!({ "allow-snippet-annotations": "true", "annotations-risk-level": "High" }), Different, &["risk"]),
        (
            json!({ "allow-snippet-annotations": "true", "annotation-value-word-blocklist": "X" }),
            NotCompared,
            &["word", "risk"],
        ),
    ] {
        let mut cluster = Cluster::with(config);
        cluster.add_ingress("other", "nginx", &[("configuration-snippet", "add_header X 1;")]);
        cluster.expect("other", verdict, expected);
        cluster.expect("web", Same, &[]);
        assert_eq!(cluster.check().is_all_same(), verdict == Same);
    }
}

#[test]
fn unreadable_controller_is_not_taken_for_a_plain_one() {
    for forbidden in ["ConfigMap", "Deployment", "Service", "IngressClass", "Ingress"] {
        let report = Cluster { forbidden, ..Cluster::with(json!({})) }.check();
        assert!(report.incomplete.is_some() && !report.is_all_same(), "{forbidden}");
    }
    Cluster { forbidden: "ConfigMap", ..Cluster::with(json!({})) }.expect("web", Different, &["nginx/config"]);
}

#[test]
fn arguments_concern_only_the_ingresses_that_rely_on_them() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_ingress("other", "nginx", &[("ssl-passthrough", "true")]);
    cluster.expect("other", Different, &["--enable-ssl-passthrough"]);

    cluster.add_nginx("nginx", &["--enable-ssl-passthrough", "--annotations-prefix", "mine.test"]);
    cluster.expect("other", Different, &["mine.test"]);
    cluster.expect("web", Same, &[]);

    cluster.add_nginx("nginx", &["--watch-namespace=b"]);
    cluster.expect("web", Different, &["may publish it"]);
}

#[test]
fn tcp_port_fails_the_strict_check_but_no_ingress() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("nginx", &["--tcp-services-configmap=$(POD_NAMESPACE)/tcp"]);
    assert!(cluster.check().is_all_same());

    cluster.set("ConfigMap", "nginx/tcp", json!({ "data": { "22": "a/git:22" } }));
    cluster.expect_finding("TCP port 22 to a/git:22");
    cluster.expect("web", Same, &[]);
    assert!(!cluster.check().is_all_same());
}

#[test]
fn daemon_sets_of_distributions_are_found_and_their_host_ports_left_alone() {
    for (image, script, is_found) in [
        ("rancher/nginx-ingress-controller:v1.12.1-hardened1", "", true),
        ("mirror.test/k8s/ingress-nginx/controller-chroot@sha256:00", "", true),
        ("mine", "exec /nginx-ingress-controller \\\n --v=2", true),
        ("nginx/nginx-ingress:3.7", "", false),
        ("rancher/nginx-ingress-controller-defaultbackend", "", false),
    ] {
        let container = json!({ "image": image, "command": ["sh", "-c", script], "ports": [{ "hostPort": 80 }] });
        let mut cluster = Cluster::default();
        cluster.set(
            "DaemonSet",
            "ingress/x",
            json!({ "spec": { "template": { "spec": { "containers": [container] } } } }),
        );

        let values = cluster.values("overlay");
        assert_eq!(values["service"]["type"] == "ClusterIP", is_found, "{image}");
        assert!(values["hostPorts"].is_null());
    }
}

#[test]
fn private_class_keeps_its_kind_of_balancer_but_not_its_address() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("internal", &[]);
    cluster.add_ingress("admin", "internal", &[]);
    let internal = "service.beta.kubernetes.io/azure-load-balancer-internal";
    let annotations = json!({
        internal: "true", "metallb.io/loadBalancerIPs": "10.0.0.8", "new.test/at": "10.0.0.9",
        "external-dns.alpha.kubernetes.io/hostname": "x.test", "meta.helm.sh/release-name": "x",
    });
    let spec = json!({ "loadBalancerIP": "10.0.0.9", "loadBalancerSourceRanges": ["10.0.0.0/8"] });
    let status = json!({ "loadBalancer": { "ingress": [{ "ip": "10.0.0.9" }] } });
    cluster.set(
        "Service",
        "internal/controller",
        json!({ "metadata": { "annotations": annotations }, "spec": spec, "status": status }),
    );

    let service = json!({ "type": "LoadBalancer", "annotations": { internal: "true" }, "loadBalancerSourceRanges": ["10.0.0.0/8"] });
    assert_eq!(cluster.values("overlay-internal")["service"], service);
    cluster.expect_finding("still uses them: loadBalancerIP");

    // It does not fall to the public class once the other controller is gone.
    cluster.installed = Some(cluster.check().values["gateway"].take());
    cluster
        .objects
        .retain(|object| !full_name(object).contains("nginx") && object["spec"]["ingressClassName"] != "nginx");
    assert_eq!(cluster.check().ingresses[0].target, "overlay-internal");
}

#[test]
fn class_gets_no_balancer_while_that_of_k3s_holds_the_ports_and_a_private_one_stays_inside() {
    let mut cluster = Cluster::with(json!({}));
    let pod = json!({ "spec": { "containers": [{ "ports": [{ "hostPort": 80 }] }] } });
    cluster.set("DaemonSet", "kube-system/svclb-controller-1a", json!({ "spec": { "template": pod } }));
    assert_eq!(cluster.values("overlay")["service"], json!({ "type": "NodePort" }));

    cluster.set("Service", "nginx/controller", json!({ "spec": { "loadBalancerSourceRanges": ["10.0.0.0/8"] } }));
    assert_eq!(cluster.values("overlay")["service"], json!({ "type": "ClusterIP" }));
}

#[test]
fn default_class_becomes_the_main_one_and_a_foreign_one_stays_inside() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("public", &[]);
    let annotations = json!({ "ingressclass.kubernetes.io/is-default-class": "true" });
    cluster.set("IngressClass", "/public", json!({ "metadata": { "annotations": annotations } }));
    cluster.set("IngressClass", "/my.traefik", json!({ "spec": { "controller": "traefik.io/ingress-controller" } }));
    cluster.add_ingress("other", "my.traefik", &[]);

    cluster.expect_finding("nginx/controller maps to the class overlay-nginx");
    assert_eq!(cluster.values("overlay-my-traefik")["service"]["type"], "ClusterIP");
    cluster.expect("other", Different, &["traefik.io"]);
}

#[test]
fn balancer_that_ends_tls_and_narrow_policies_are_named() {
    let mut cluster = Cluster::with(json!({}));
    cluster.set("Service", "nginx/controller", json!({ "spec": { "ports": [{ "port": 443, "targetPort": "http" }] } }));
    let from = json!([{ "namespaceSelector": { "matchLabels": { "kubernetes.io/metadata.name": "nginx" } } }]);
    cluster.set("NetworkPolicy", "a/narrow", json!({ "spec": { "ingress": [{ "from": from }] } }));

    cluster.expect("web", Different, &["http at port 443"]);
    cluster.expect_finding("a/narrow");
}

#[test]
fn moved_ingress_is_judged_by_the_installed_values() {
    let mut cluster = Cluster::with(json!({ "proxy-body-size": "8m" }));
    cluster.set("Service", "a/web", json!({ "spec": { "type": "ExternalName", "externalName": "nas.test." } }));
    cluster.add_ingress("moved", "overlay", &[]);
    cluster.expect("moved", Same, &[]);

    cluster.installed =
        Some(json!({ "externalNames": ["old.test"], "classes": { "overlay": { "replaces": "nginx" } } }));
    cluster.expect("web", Same, &[]);
    cluster.expect("moved", Different, &["externalNames", "proxy-body-size"]);

    let values = cluster.check().values["gateway"].take();
    assert_eq!(values["externalNames"], json!(["nas.test", "old.test"]));
    cluster.installed = Some(values.clone());
    cluster.expect("moved", Same, &[]);
    assert_eq!(cluster.check().values["gateway"], values);
}

#[test]
fn moved_ingress_is_warned_of_a_refusal_that_the_rest_of_the_move_brings() {
    let mut cluster = Cluster::with(json!({}));
    cluster.installed = Some(cluster.check().values["gateway"].take());
    let spec = cluster.objects.last().unwrap()["spec"].clone();
    cluster.add_ingress("web", "overlay", &[]);
    cluster.expect("web", Same, &[]);

    cluster.set("Ingress", "0/older", json!({ "spec": spec }));
    cluster.expect("web", Different, &["it is refused once"]);
}

#[test]
fn classes_of_ours_without_values_are_shared_or_not_served() {
    let mut cluster = Cluster::with(json!({}));
    cluster.installed = Some(cluster.check().values["gateway"].take());
    for (class, controller) in [("guest", "overlay.internal/ingress"), ("gone", "overlay.internal/separate-ingress")] {
        cluster.set("IngressClass", &format!("/{class}"), json!({ "spec": { "controller": controller } }));
        cluster.add_ingress(class, class, &[]);
    }

    cluster.expect("guest", Different, &["same address"]);
    cluster.expect("gone", Refused, &["gateway.classes"]);
}

#[test]
fn without_class_or_controller_the_defaults_of_nginx_are_assumed() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_ingress("web", "nginx", &[("limit-rps", "8")]);
    cluster.objects.retain(|object| object["metadata"]["namespace"] == "a");
    cluster.objects.last_mut().unwrap()["spec"]["ingressClassName"].take();

    cluster.expect_finding("no old controller was found");
    cluster.expect("web", Same, &[]);
}

#[test]
fn annotations_that_do_not_work_are_named() {
    for (name, verdict) in [
        ("nginx.ingress.kubernetes.io/server-snippet", Refused),
        ("nginx.ingress.kubernetes.io/limit-connections", Different),
        ("traefik.ingress.kubernetes.io/router.middlewares", Refused),
        ("haproxy.org/auth-type", Refused),
        ("alb.ingress.kubernetes.io/auth-type", Refused),
        ("konghq.com/plugins", Refused),
    ] {
        let mut cluster = Cluster::with(json!({}));
        cluster.set("Ingress", "a/web", json!({ "metadata": { "annotations": { name: "8" } } }));
        cluster.expect("web", verdict, &[name.trim_start_matches(NGINX_PREFIX)]);
    }
}

#[test]
fn namespaces_compete_for_a_host_only_within_a_class() {
    let mut cluster = Cluster::with(json!({}));
    let spec = cluster.objects.last().unwrap()["spec"].clone();
    cluster.set("Ingress", "0/older", json!({ "spec": spec }));
    cluster.expect("web", Refused, &["belongs to the namespace 0"]);

    cluster.set("Ingress", "0/older", json!({ "spec": { "ingressClassName": "internal" } }));
    cluster.expect("web", Same, &[]);
}

#[test]
fn passwords_are_verified_and_never_shown() {
    let mut cluster = Cluster::with(json!({}));
    cluster.add_ingress("web", "nginx", &[("auth-type", "basic"), ("auth-secret", "users")]);
    cluster.expect("web", Refused, &["does not exist"]);

    cluster.add_secret("a/users", "auth", "ann:hunter2");
    cluster.expect("web", Refused, &["a/users"]);
    assert!(!format!("{:?}", cluster.check()).contains("hunter2"));

    cluster.add_secret("a/users", "auth", "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=");
    assert!(cluster.check().is_all_same());

    cluster.forbidden = "Secret";
    cluster.expect("web", Same, &[]);
    assert_eq!(cluster.check().ingresses[0].unverified, ["the Secret a/users"]);
    assert!(!cluster.check().is_all_same());
}

#[test]
fn default_certificate_counts_only_with_its_own_key() {
    let all = include_str!("../../../../../../proxy/src/tls/fixtures/certificates.pem");
    let mut cluster = Cluster::with(json!({}));
    cluster.add_nginx("nginx", &["--default-ssl-certificate=$(POD_NAMESPACE)/tls"]);
    cluster.set("Ingress", "a/web", json!({ "spec": { "tls": [{ "hosts": ["web.box.test"] }] } }));
    cluster.add_secret("nginx/tls", "tls.crt", all.split_once("# regular\n").unwrap().1);

    cluster.add_secret("nginx/tls", "tls.key", include_str!("../../../../../../proxy/src/tls/fixtures/ec.key"));
    cluster.expect("web", Same, &[]);
    cluster.add_secret("nginx/tls", "tls.key", include_str!("../../../../../../proxy/src/tls/fixtures/rsa.key"));
    cluster.expect("web", Different, &["does not match"]);
}

#[test]
fn many_ingresses_are_all_named_and_each_reason_is_said_once() {
    let mut cluster = Cluster::with(json!({ "enable-modsecurity": "true" }));
    for number in 0..200 {
        cluster.add_ingress(&format!("site{number}"), "nginx", &[("limit-rps", "many"), ("proxy-body-size", "big")]);
    }
    cluster.expect("site7", Refused, &["limit-rps", "proxy-body-size", "enable-modsecurity"]);

    let text = print::report_lines(&cluster.check()).join("\n");
    assert_eq!(["a/site", "limit-rps", "modsecurity"].map(|word| text.matches(word).count()), [200, 1, 0]);
    assert!(text.ends_with("0 the same, 1 different, 200 refused"), "{text}");
}

#[test]
fn refused_ingresses_of_all_classes_come_first_and_the_fine_ones_are_folded() {
    let mut cluster = Cluster { forbidden: "Secret", ..Cluster::with(json!({})) };
    cluster.add_nginx("internal", &[]);
    for number in 0..50 {
        cluster.add_ingress(&format!("fine{number}"), "nginx", &[]);
    }
    cluster.add_ingress("unverified", "nginx", &[("auth-type", "basic"), ("auth-secret", "users")]);
    cluster.add_ingress("unknown", "nginx", &[("client-max-body-size", "8m")]);
    cluster.add_ingress("limited", "nginx", &[("limit-connections", "8")]);
    cluster.add_ingress("walled", "internal", &[("enable-modsecurity", "true")]);

    let text = print::report_lines(&cluster.check()).join("\n");
    let parts = ["a/walled", "a/limited", "a/unknown", "a/unverified", "a/fine", "The chart's values"];
    assert!(parts.map(|part| text.find(part).unwrap()).is_sorted(), "{text}");
    assert!(text.matches("a/fine").count() < 10 && text.contains("overlay, 52 the same:"), "{text}");
    assert_eq!(text.matches("client-max-body-size").count(), 1, "{text}");
}

#[test]
fn global_login_over_tls_stays_unverified() {
    let cluster = Cluster::with(json!({ "global-auth-url": "https://login.example.com/verify" }));
    assert_eq!(cluster.values("overlay")["annotations"]["auth-url-verify"], "false");
}
