//! Rules with a host and no paths.

use super::*;

fn host_only(annotations: &[(&str, &str)]) -> Value {
    let mut object = ingress("a.test/host", annotations);
    object["spec"]["rules"] = json!([{ "host": "a.test" }]);
    object
}

#[tokio::test(start_paused = true)]
async fn snippet_holds_for_the_paths_of_other_ingresses_or_refuses_them() {
    let closing = host_only(&[("server-snippet", "location /admin { deny all; }")]);
    assert_statuses(&Class::plain(&[closing.clone(), ingress("a.test/", &[])]), &[("/admin", 403), ("/", 200)]).await;
    assert_statuses(&Class::plain(&[closing, ingress("a.test/b", &[])]), &[("/admin", 403), ("/b/c", 200), ("/", 404)])
        .await;

    let class = Class::plain(&[host_only(&[("server-snippet", "auth_basic on;")]), ingress("a.test/", &[])]);
    assert_statuses(&class, &[("/", 503)]).await;
}

#[tokio::test(start_paused = true)]
async fn certificate_holds_for_the_paths_of_other_ingresses() {
    let mut object = host_only(&[]);
    object["spec"]["tls"] = json!([{ "secretName": "a.test", "hosts": ["a.test"] }]);
    let class = Class::plain(&[object, ingress("a.test/b", &[])]);

    assert_eq!(class.handshake("a.test").await.1, "a.test");
    assert_statuses(&class, &[("/b", 308)]).await;
    assert_eq!([class.https("a.test/b/c", &[]).await.status(), class.https("a.test/", &[]).await.status()], [200, 404]);
    assert_eq!(class.verdict("a.test/host").fidelity(), IngressFidelity::Same);
}

#[tokio::test(start_paused = true)]
async fn redirect_takes_what_no_path_does() {
    let redirect = host_only(&[("permanent-redirect", "https://b.test/"), ("use-regex", "true")]);
    let class = Class::plain(&[redirect.clone(), ingress("a.test/b", &[])]);
    assert_statuses(&class, &[("/", 301), ("/b", 200), ("/bb", 301)]).await;
    assert_statuses(&Class::plain(&[redirect, ingress("a.test/", &[])]), &[("/", 200)]).await;
}

#[tokio::test(start_paused = true)]
async fn what_has_no_effect_is_reported_and_refuses_nothing() {
    let mut foreign = host_only(&[("server-snippet", "return 403;")]);
    foreign["metadata"]["namespace"] = "other".into();

    for (namespace, object) in [("other", foreign), ("default", host_only(&[("auth-tls-secret", "default/clients")]))] {
        let class = Class::plain(&[ingress("a.test/b", &[]), object]);
        assert_statuses(&class, &[("/b", 200)]).await;
        assert_eq!(
            class.translation.verdicts[&ObjectKey::new(namespace, "a.test/host")].fidelity(),
            IngressFidelity::Different
        );
    }
}
