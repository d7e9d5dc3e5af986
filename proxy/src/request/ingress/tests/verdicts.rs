//! Verdicts, and whether requests bear them out.

use overlay_routes::kubernetes::ingress::{CONFIG_MAP_KEYS, ClassSettings, IngressWarning};

use super::*;

const SAMPLES: &str = include_str!("../../../../../tests/fixtures/ingresses.yaml");

#[tokio::test(start_paused = true)]
async fn all_samples_are_served_and_no_protected_one_is_open() {
    let mut samples: Vec<Value> = serde_saphyr::from_str_multiple(SAMPLES).unwrap();
    let class = Class::new(json!({ "defaultCertificate": "infra/*.example.com" }), &samples);
    samples.retain(|sample| sample["metadata"]["labels"]["from"] != "companion");
    assert_eq!(samples.len(), 98);

    // Each has its own Service, so none is judged by another's choice of pods.
    for warning in class.translation.verdicts.values().flat_map(|verdict| &verdict.warnings) {
        let is_shared = matches!(warning, IngressWarning::DiffersByOther { name: "affinity" | "upstream-hash-by", .. });
        assert!(!is_shared, "{warning}");
    }

    // The backends also stand for the authentication services, which turn everybody away.
    for backend in class.backends.iter().chain([&class.auth]) {
        backend.behave("401");
    }

    for sample in &samples {
        let name = sample["metadata"]["name"].as_str().unwrap();
        let annotation =
            |name| sample["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{name}")].as_str();
        assert_eq!(class.verdict(name).refusals, [], "{name}");
        if annotation("ssl-passthrough").is_some() || annotation("backend-protocol").is_some() {
            continue;
        }

        let rule = &sample["spec"]["rules"][0];
        let host = rule["host"].as_str().unwrap_or("any.test").replace('*', "any");
        let path = rule["http"]["paths"][0]["path"].as_str().unwrap().split('(').next().unwrap();
        let response = class.https(&format!("{host}{path}"), &[]).await;
        let is_protected =
            ["auth-type", "auth-url", "auth-tls-secret"].into_iter().any(|name| annotation(name).is_some());
        let is_forwarded = response.verdict() == (401, "");
        assert_eq!(is_forwarded, !is_protected, "{name}: {}", response.head);

        // No backend here has a public certificate.
        let asks_outside = annotation("auth-url") == Some("https://login.example.com/verify");
        assert!(asks_outside || response.status() < 500, "{name}: {}", response.head);
    }
}

#[tokio::test(start_paused = true)]
async fn verdict_has_every_refusal() {
    let annotations = [
        ("proxy-body-size", "big"),
        ("enable-modsecurity", "true"),
        ("configuration-snippet", "rewrite a b; set $a b;"),
        ("auth-type", "basic"),
        ("auth-secret", "other/users"),
    ];
    let class = Class::plain(&[ingress("a.test/", &annotations)]);
    let refusals = &class.verdict("a.test/").refusals;
    assert_eq!(refusals.len(), 5, "{refusals:?}");
}

#[tokio::test(start_paused = true)]
async fn only_a_noticeable_annotation_is_a_difference() {
    for (name, value, fidelity) in [
        ("proxy-buffer-size", "8k", IngressFidelity::Same),
        ("client-max-body-size", "8m", IngressFidelity::NotCompared),
        ("proxy-buffer-size", "8 KB", IngressFidelity::NotCompared),
        ("use-regex", "on", IngressFidelity::Different),
        ("proxy-request-buffering", "off", IngressFidelity::Same),
        ("proxy-request-buffering", "on", IngressFidelity::Same),
        ("custom-http-errors", "503", IngressFidelity::Different),
        ("proxy-body-size", "5t", IngressFidelity::Different),
        ("hsts-max-age", "1y", IngressFidelity::Different),
        ("upstream-hash-by", "$unknown", IngressFidelity::Different),
        ("server-alias", "~^a", IngressFidelity::Different),
        ("alb.ingress.kubernetes.io/auth-type", "none", IngressFidelity::Different),
    ] {
        let class = Class::plain(&[ingress("a.test/", &[(name, value)])]);
        assert_eq!(class.verdict("a.test/").fidelity(), fidelity, "{name}");
        assert_eq!(class.http("a.test/", &[]).await.verdict(), OK, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn foreign_protection_is_refused_unless_the_ingress_accepts_it() {
    for name in [
        "traefik.ingress.kubernetes.io/router.middlewares",
        "haproxy.org/auth-type",
        "alb.ingress.kubernetes.io/auth-type",
    ] {
        let opted_out = [(name, "x"), ("overlay/ignore-foreign-protections", "true")];
        let ingresses = [ingress("a.test/", &[(name, "x")]), ingress("b.test/", &opted_out)];

        let class = Class::plain(&ingresses);
        assert_eq!([class.http("a.test/", &[]).await.status(), class.http("b.test/", &[]).await.status()], [503, 200]);
        assert_eq!(class.verdict("b.test/").fidelity(), IngressFidelity::Different);
    }
}

#[test]
fn class_with_a_bad_name_or_value_is_invalid() {
    let validate = |name: &str, value: &str| {
        ClassSettings { annotations: [(name.to_owned(), value.to_owned())].into(), ..ClassSettings::default() }
            .validate()
    };
    for name in CONFIG_MAP_KEYS {
        let values = ["true", "301", "503", "10.0.0.0/8", "add_header A b;"];
        assert!(values.iter().any(|value| validate(name, value).is_ok()), "{name}");
    }
    for (name, value) in [("hsst", "false"), ("hsts", "yes"), ("canary", "true"), ("response-headers", "A: $b")] {
        assert!(validate(name, value).unwrap_err().to_string().contains(name));
    }
}
