//! The metrics, and the report for `status`.

use overlay_control::api::GatewayReport;

use super::*;
use crate::gateway::{metrics, report};

impl Cluster {
    #[track_caller]
    fn assert_metric(&self, sample: &str) {
        let text = metrics::page(&self.state).into_text();
        assert!(text.contains(&format!("\noverlay_gateway_{sample}\n")), "{sample}:\n{text}");
    }

    fn report_on(&self, date: &str) -> GatewayReport {
        report::build(&self.state, format!("{date}T12:00:00.000Z").parse().unwrap())
    }

    /// Makes a Secret with a certificate from a day of 2030 until the 1st of December.
    fn certificate_since(&mut self, name: &str, month: u8, day: u8) {
        let pem =
            |label, der: &[u8]| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der));
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(["a.test".to_owned()]).unwrap();
        params.not_before = rcgen::date_time_ymd(2030, month, day);
        params.not_after = rcgen::date_time_ymd(2030, 12, 1);

        let chain = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
        self.secret(name, &[("tls.crt", &chain), ("tls.key", &pem("PRIVATE KEY", &key.serialize_der()))]);
    }
}

#[test]
fn certificate_in_use_is_reported_once_its_renewal_is_overdue() {
    let mut cluster = Cluster::new();
    cluster.certificate_since("infra/long", 1, 1);
    cluster.certificate_since("infra/short", 11, 25);
    cluster.certificate_since("infra/unused", 1, 1);
    let tls = json!({ "mode": "Terminate", "certificateRefs": [{ "name": "long" }, { "name": "short" }] });
    cluster.gateway("infra/edge", &[json!({ "name": "https", "port": 443, "protocol": "HTTPS", "tls": tls })]);

    cluster.assert_metric(r#"certificate_expiry_seconds{secret_namespace="infra",secret="long"} 1922313600"#);
    cluster.assert_metric(r#"certificate_lifetime_seconds{secret_namespace="infra",secret="short"} 518400"#);
    let codes = |date| cluster.report_on(date).warnings.into_iter().map(|warning| warning.code).collect::<Vec<_>>();
    assert!(codes("2030-11-16").is_empty());
    assert_eq!(codes("2030-11-28"), ["CERTIFICATE_EXPIRING"]);
    assert_eq!(codes("2030-11-30"), ["CERTIFICATE_EXPIRING"; 2]);
    assert_eq!(codes("2030-12-01"), ["CERTIFICATE_EXPIRED"; 2]);
}

#[test]
fn refused_objects_are_counted_and_are_no_problem_of_the_controller() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/first", route("a.test", "web"));
    cluster.put(Kind::HttpRoute, "b/second", route("a.test", "web"));
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    let ingress = json!({
        "metadata": { "annotations": { "nginx.ingress.kubernetes.io/enable-modsecurity": "true" } },
        "spec": { "ingressClassName": "overlay", "defaultBackend": backend },
    });
    for number in 0..22 {
        cluster.put_whole(Kind::Ingress, &format!("a/n{number}"), ingress.clone());
    }

    cluster.assert_metric(r#"refused_objects{kind="HTTPRoute",route_namespace="a"} 0"#);
    cluster.assert_metric(r#"refused_objects{kind="HTTPRoute",route_namespace="b"} 1"#);
    cluster.assert_metric(r#"refused_objects{kind="Ingress",route_namespace="a"} 22"#);
    let report = cluster.report_on("2030-01-01");
    assert!(report.warnings[0].why.contains("enable-modsecurity"), "{report:?}");
    assert_eq!(report.omitted["INGRESS_REFUSED"], 2);
    assert_eq!(report.problems, []);
}

#[test]
fn proxies_are_counted_by_their_deployment_and_their_sessions() {
    let mut cluster = Cluster::new();
    let deployment = json!({ "spec": { "replicas": 3 }, "status": { "readyReplicas": 2 } });
    cluster.put_whole(Kind::Deployment, "infra/edge-overlay", deployment);
    cluster.state.sessions.entry(key("infra/edge-overlay")).or_default().insert(1, 1);

    for (state, count) in [("wanted", 3), ("ready", 2), ("connected", 1)] {
        cluster.assert_metric(&format!(r#"proxies{{proxies="infra/edge-overlay",state="{state}"}} {count}"#));
    }
    // The class has no Ingress yet, and so needs no proxies.
    assert_eq!(Vec::from_iter(cluster.report_on("2030-01-01").proxies.into_keys()), ["infra/edge-overlay"]);
}

#[test]
fn names_of_rules_begin_with_the_object_by_which_proxies_count() {
    let mut cluster = Cluster::new();
    cluster.put(Kind::HttpRoute, "a/shop", route("a.test", "web"));
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    cluster.put(Kind::Ingress, "a/shop", json!({ "ingressClassName": "overlay", "defaultBackend": backend }));

    for (proxies, kind) in [("infra/edge-overlay", "HTTPRoute"), ("overlay-system/overlay-ingress", "Ingress")] {
        let entry = cluster.ask_at((proxies, "http"), "http://a.test/", &[]).unwrap();
        assert!(entry.rule["name"].as_str().unwrap().starts_with(&format!("{kind} a/shop ")), "{entry:?}");
    }
}

#[test]
fn manual_has_the_metrics_of_the_page_and_of_the_alerts() {
    let manual = include_str!("../../../../docs/reference/gateway.md");
    let alerts = include_str!("../../../../dist/kubernetes/chart/files/gateway-alerts.yml");
    let text = metrics::page(&ControllerState::default()).into_text() + alerts;

    for word in text.split(|c: char| !c.is_ascii_alphabetic() && c != '_') {
        let is_name = word.starts_with("overlay_") || word.starts_with("OverlayGateway");
        assert!(!is_name || manual.contains(&format!("| `{word}` |")), "{word}");
    }
}

#[test]
fn page_has_the_metrics_of_the_manual() {
    let manual = include_str!("../../../../docs/reference/gateway.md");
    let (_, of_controller) = manual.split_once("## Controller metrics").unwrap();
    let text = metrics::page(&ControllerState::default()).into_text();

    for name in of_controller.split('`').filter(|word| word.starts_with("overlay_")) {
        assert!(text.contains(&format!("# TYPE {name} ")), "{name}");
    }
}
