//! Single Ingresses. The controller's tests cover several of them together.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::parsed::ParsedIngress;
use super::settings::IngressSettings;
use crate::kubernetes::lenient;

fn ingress(annotations: &[(&str, &str)], path: &str, kind: &str) -> ParsedIngress {
    let named = |(name, value): &(&str, &str)| {
        (
            if name.contains('/') { (*name).to_owned() } else { format!("nginx.ingress.kubernetes.io/{name}") },
            (*value).to_owned(),
        )
    };
    let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
    let paths = json!([{ "path": path, "pathType": kind, "backend": backend }]);
    let spec = json!({ "rules": [{ "host": "a.example.com", "http": { "paths": paths } }] });
    ParsedIngress::read(
        &annotations.iter().map(named).collect(),
        &lenient::read(&spec),
        &super::ClassSettings::default(),
    )
}

fn settings(annotations: &[(&str, &str)]) -> IngressSettings {
    ingress(annotations, "/", "Prefix").accepted().unwrap().clone()
}

fn matches(ingress: &ParsedIngress, path: &str) -> bool {
    let rule = ingress.paths[0].widest_condition(ingress.matching(&ingress.paths[0]));
    let site = crate::Site::of_rules(vec![rule], Default::default());
    site.find(&http::Request::get(path).body(()).unwrap().into_parts().0).is_ok()
}

#[test]
fn redirects_keep_their_query_and_fragment() {
    let settings = settings(&[("app-root", "/web/#/home"), ("permanent-redirect", "https://a.test/b?c#d")]);
    assert_eq!(settings.app_root.unwrap().0, "/web/#/home");
    assert_eq!(settings.rule.redirect.unwrap().path.unwrap().0, "/b?c#d");
}

#[test]
fn protection_that_cannot_be_honoured_refuses_the_ingress() {
    for annotations in [
        &[("configuration-snippet", "allow 10.0.0.0/8; deny all;")][..],
        &[("server-snippet", "x")],
        &[("auth-tls-verify-client", "on")],
        &[("auth-secret", "users")],
        &[("auth-type", "digest"), ("auth-secret", "users")],
        &[("auth-type", "basic")],
        &[("auth-url", "http://auth/$request_uri")],
        &[("auth-url", "http://auth/"), ("auth-snippet", "return 200;")],
        &[("auth-url", "http://auth/"), ("ssl-passthrough", "true")],
        &[("whitelist-source-range", "10.0.0.0/33")],
        &[("whitelist-source-range", ",")],
        &[("enable-modsecurity", "true")],
        &[("backend-protocol", "HTTPS"), ("proxy-ssl-verify", "on")],
        &[("ingress.kubernetes.io/auth-type", "basic")],
        &[("nginx.org/basic-auth-secret", "users")],
        &[("traefik.ingress.kubernetes.io/router.middlewares", "a-login@kubernetescrd")],
    ] {
        assert!(ingress(annotations, "/", "Prefix").verdict.is_refused(), "{annotations:?}");
    }
}

#[test]
fn other_annotations_without_effect_are_named() {
    let read = ingress(&[("proxy-buffer-size", "8k"), ("enable-modsecurity", "false"), ("a.io/b", "c")], "/", "Prefix");
    assert_eq!(read.verdict.fidelity(), super::IngressFidelity::Same);
    assert_eq!(read.verdict.warnings, [super::IngressWarning::IgnoredAnnotation("proxy-buffer-size".to_owned())]);
}

#[test]
fn paths_match_as_in_ingress_nginx() {
    let tried = ["/api", "/api/v1", "/apiary", "/API/v1", "/other"];
    for (annotations, path, kind, expected) in [
        (&[][..], "/api", "Exact", [true, false, false, false, false]),
        (&[], "/api", "Prefix", [true, true, false, false, false]),
        (&[], "/api", "ImplementationSpecific", [true, true, true, false, false]),
        (&[("use-regex", "true")], "/api", "Exact", [true, true, true, true, false]),
        (&[("rewrite-target", "/$2")], "/api(/|$)(.*)", "ImplementationSpecific", [true, true, false, true, false]),
        (&[("use-regex", "true")], "/api/(?!v2)", "ImplementationSpecific", [false, true, false, true, false]),
    ] {
        let read = ingress(annotations, path, kind);
        assert_eq!(tried.map(|it| matches(&read, it)), expected, "{path} {kind}");
        assert_eq!(read.verdict.is_refused(), path.contains("?!"));
    }
}

#[test]
fn path_matches_requests_in_their_normal_form_or_is_closed() {
    assert!(matches(&ingress(&[], "/café", "ImplementationSpecific"), "/caf%C3%A9/menu"));
    let as_expression = ingress(&[("use-regex", "true")], "/café", "Prefix");
    assert!(as_expression.verdict.is_refused() && matches(&as_expression, "/caf%C3%A9"));
}

#[test]
fn defaults_and_units_are_those_of_ingress_nginx() {
    assert_eq!(Value::Object(settings(&[]).rule.to_table()), json!({ "max_body": "1048576B" }));
    assert!(settings(&[("proxy-body-size", "0")]).rule.to_table().is_empty());
    let rule = settings(&[
        ("limit-rps", "2"),
        ("enable-cors", "true"),
        ("proxy-read-timeout", "3600"),
        ("whitelist-source-range", "10.1.2.3/8, 192.0.2.1"),
        ("affinity", "cookie"),
        ("permanent-redirect", "https://example.org$request_uri"),
    ])
    .rule
    .to_table();
    assert_eq!(rule["rate_limit"], json!([{ "rate": "2/s", "burst": 10 }]));
    assert_eq!([&rule["cors"]["credentials"], &rule["redirect"]["path"]], [&json!(false), &Value::Null]);
    assert_eq!([&rule["timeout"], &rule["affinity"], &rule["sources"][0]], ["1h", "INGRESSCOOKIE", "10.0.0.0/8"]);
    assert_eq!(settings(&[("rewrite-target", "/v1/$1a")]).rewrite_target.unwrap().0, "/v1/${1}a");
}

#[test]
fn oauth2_proxy_on_the_same_host_is_understood() {
    let sign_in = ("auth-signin", "https://$host/oauth2/start?rd=$escaped_request_uri");
    let auth = settings(&[("auth-url", "https://$host/oauth2/auth"), sign_in]).logins.service.unwrap();
    assert_eq!((auth.host, auth.path.as_str()), (None, "/oauth2/auth"));
    assert_eq!(auth.rule.sign_in.unwrap().0, "/oauth2/start?rd=");
}

proptest! {
    #[test]
    fn any_value_is_read_without_a_panic(
        name in "rewrite-target|app-root|auth-url|auth-signin|proxy-body-size|permanent-redirect|canary-by-header|limit-rps",
        value in "(https?://)?[$/?:é(a-z0-9]{0,12}",
        path in "/[$/(é.*a-z%]{0,8}",
    ) {
        let read = ingress(&[("auth-url", "http://auth/"), ("canary", "true"), (&name, &value)], &path, "Prefix");
        matches(&read, "/");
    }
}

#[test]
fn annotation_that_was_not_compared_is_not_also_called_harmless() {
    for annotation in [("client-max-body-size", "8m"), ("proxy-buffer-size", "8 KB")] {
        let verdict = ingress(&[annotation], "/", "Prefix").verdict;
        assert_eq!((verdict.uncompared().count(), verdict.notes().count()), (1, 0), "{verdict:?}");
    }
}
