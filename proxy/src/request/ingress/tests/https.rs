//! Certificates, redirects to HTTPS, and HSTS.

use super::*;

fn with_tls(place: &str, secret: &str, listed: &str) -> Value {
    let mut ingress = ingress(place, &[]);
    ingress["spec"]["tls"] = json!([{ "secretName": secret, "hosts": [listed] }]);
    ingress
}

#[tokio::test(start_paused = true)]
async fn host_gets_the_certificate_that_ingress_nginx_would_show() {
    let settings = json!({ "defaultCertificate": "infra/*.all.test" });
    for (object, secret, status, fidelity) in [
        (ingress("a.all.test/", &[]), "*.all.test", 200, IngressFidelity::Same),
        (with_tls("a.all.test/", "", "a.all.test"), "*.all.test", 308, IngressFidelity::Same),
        (with_tls("a.all.test/", "absent", "a.all.test"), "*.all.test", 308, IngressFidelity::Same),
        (with_tls("a.all.test/", "wrong.test", "a.all.test"), "*.all.test", 308, IngressFidelity::Same),
        (with_tls("a.all.test/", "a.all.test", "a.all.test"), "a.all.test", 308, IngressFidelity::Same),
        (with_tls("a.own.test/", "*.own.test", "b.own.test"), "*.own.test", 308, IngressFidelity::Same),
        (with_tls("a.own.test/", "b.own.test", "b.own.test"), "*.all.test", 200, IngressFidelity::Different),
        (with_tls("a.own.test/", "", "a.own.test"), "*.all.test", 308, IngressFidelity::Different),
    ] {
        let class = Class::new(settings.clone(), std::slice::from_ref(&object));
        let place = object["metadata"]["name"].as_str().unwrap();
        assert_eq!(class.handshake(place.trim_end_matches('/')).await.1, secret, "{object}");
        assert_eq!(class.http(place, &[]).await.status(), status, "{object}");
        assert_eq!(class.verdict(place).fidelity(), fidelity, "{object}");
    }
}

#[tokio::test(start_paused = true)]
async fn unusable_default_certificate_is_reported() {
    let class = Class::new(json!({ "defaultCertificate": "infra/absent" }), &[ingress("a.test/", &[])]);
    assert_eq!(class.handshake("a.test").await.1, "fallback");
    assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Different);
}

#[tokio::test(start_paused = true)]
async fn scheme_of_a_trusted_balancer_decides_about_the_redirect() {
    let settings = json!({ "annotations": { "force-ssl-redirect": true, "http-redirect-code": 301 } });
    let guarded = ingress("a.test/admin", &[("allowlist-source-range", "10.0.0.0/8")]);
    let mut class = Class::new(settings, &[ingress("a.test/", &[("app-root", "/home")]), guarded]);
    let offloaded = ["X-Forwarded-Proto: https", "X-Forwarded-Port: 8443"];
    assert_eq!(class.http("a.test/x", &offloaded).await.status(), 301);

    class.trust_client();
    let received = class.http("a.test/x", &offloaded).await.echoed();
    assert_eq!([received.header("x-scheme"), received.header("x-forwarded-port")], ["https", "8443"]);
    assert_eq!(class.http("a.test/", &offloaded).await.header("location"), "https://a.test/home");
    assert_eq!(class.http("a.test/admin", &offloaded).await.status(), 403);
    assert_eq!(class.http("a.test/x", &[]).await.status(), 301);
    assert_eq!(class.https("a.test/x", &["X-Forwarded-Proto: http"]).await.header("location"), "https://a.test/x");
}

#[tokio::test(start_paused = true)]
async fn hsts_is_on_every_response_over_https_if_it_is_asked_for() {
    const HSTS: &str = "strict-transport-security";
    let ingresses = [
        ingress("a.test/open", &[]),
        ingress("a.test/refused", &[("enable-modsecurity", "true")]),
        ingress("b.test/", &[("hsts", "false")]),
    ];
    assert!(Class::plain(&ingresses).https("a.test/open", &[]).await.headers(HSTS).is_empty());

    let class = Class::new(json!({ "annotations": { "hsts": "true", "hsts-max-age": 60 } }), &ingresses);
    for (place, status) in [("a.test/open", 200), ("a.test/refused", 503), ("a.test/none", 404)] {
        let response = class.https(place, &["X-Respond: Strict-Transport-Security: max-age=1"]).await;
        assert_eq!((response.status(), response.headers(HSTS)), (status, vec!["max-age=60; includeSubDomains"]));
    }
    assert!(class.http("a.test/open", &[]).await.headers(HSTS).is_empty());
    assert!(class.https("b.test/", &[]).await.headers(HSTS).is_empty());
}
