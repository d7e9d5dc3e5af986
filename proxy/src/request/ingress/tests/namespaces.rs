//! One namespace takes neither the requests nor the names of another, nor all the capacity in the proxies.

use super::*;

fn foreign(mut object: Value) -> Value {
    object["metadata"]["namespace"] = "other".into();
    object
}

#[tokio::test(start_paused = true)]
async fn closed_paths_stay_within_their_namespace() {
    let snippet = [("configuration-snippet", "location ~ secret { deny all; }")];
    let class = Class::plain(&[ingress("/", &[]), ingress("/b", &snippet), foreign(ingress("/longer", &snippet))]);
    assert_statuses(&class, &[("/longer/secret", 403), ("/longer/SECRET", 400), ("/b/secret", 403)]).await;

    let class = Class::plain(&[ingress("/", &[]), foreign(ingress("/longer", &snippet))]);
    assert_statuses(&class, &[("/secret", 200), ("/SECRET", 200), ("/longer/x", 200)]).await;
    assert_eq!(class.verdict("/").fidelity(), IngressFidelity::Same);
}

#[tokio::test(start_paused = true)]
async fn redirects_take_only_requests_of_their_namespace() {
    let root = ingress("a.test/", &[("overlay/share-hosts", "*")]);
    let app = ingress_of_type("a.test/app/", "ImplementationSpecific", &[("app-root", "/app/")]);
    assert_statuses(&Class::plain(&[root.clone(), app.clone()]), &[("/", 302), ("/app", 301)]).await;

    let class = Class::plain(&[foreign(root), app]);
    assert_statuses(&class, &[("/", 200), ("/app", 200)]).await;
    assert_eq!(class.verdict("a.test/app/").differences().count(), 2);
}

#[tokio::test(start_paused = true)]
async fn served_alias_stays_with_its_namespace() {
    let owner = ingress("b.test/", &[("server-alias", "a.test *.wide.test"), ("response-headers", "X-Own: 1")]);
    let rivals =
        [ingress("a.test/", &[]), ingress("x.wide.test/", &[]), ingress("c.test/", &[("server-alias", "a.test")])];
    for rival in rivals {
        let mut class = Class::plain(std::slice::from_ref(&owner));
        class.apply(json!({}), &[foreign(rival), owner.clone()]);
        for place in ["a.test/", "x.wide.test/"] {
            assert_eq!(class.http(place, &[]).await.header("x-own"), "1", "{place}");
        }
    }

    let class = Class::plain(&[owner, foreign(ingress("a.test/", &[]))]);
    assert_eq!(class.http("a.test/", &[]).await.header("x-own"), "");
}

#[tokio::test(start_paused = true)]
async fn aliases_are_bounded_in_number_and_size() {
    for (count, header_bytes, most_sites) in [(1000, 1, 259), (200, 1000, 50)] {
        let names = Vec::from_iter((0..count).map(|number| format!("n{number}.test"))).join(",");
        let headers = format!("X-Long: {}\n", "a".repeat(header_bytes)).repeat(100);
        let class = Class::plain(&[
            ingress("a.test/", &[("server-alias", &names), ("response-headers", &headers)]),
            foreign(ingress("b.test/", &[("server-alias", "z.test")])),
        ]);

        assert!(class.translation.plan.sites["http"].len() <= most_sites);
        assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Different);
        assert_eq!(class.http("z.test/", &[]).await.verdict(), OK);
    }
}

#[tokio::test(start_paused = true)]
async fn guest_of_a_host_does_not_get_its_owners_client_certificate() {
    let https = ("backend-protocol", "HTTPS");
    let owner = ingress("a.test/", &[https, ("proxy-ssl-secret", "default/client"), ("overlay/share-hosts", "guest")]);
    let mut guest = ingress("a.test/guest", &[https]);
    guest["metadata"]["namespace"] = "guest".into();
    let class = Class::plain(&[owner, ingress("a.test/own", &[https]), guest]);

    let plan: SitePlan = serde_json::from_str(class.translation.plan.sites["https"]["a.test"].text()).unwrap();
    let has_certificate = |entry: &RuleEntry| entry.backends[0].tls.as_ref().unwrap().client.is_some();
    assert_eq!(plan.entries.iter().map(has_certificate).collect::<Vec<_>>(), [false, true, true]);
    assert_eq!(
        class.translation.verdicts[&ObjectKey::new("guest", "a.test/guest")].fidelity(),
        IngressFidelity::Different
    );
}
