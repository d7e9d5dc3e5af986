//! The requests that backends get, and which backend gets them.

use super::*;

#[tokio::test(start_paused = true)]
async fn backend_gets_the_path_and_the_headers_of_ingress_nginx() {
    let class = Class::plain(&[ingress("a.test/", &[]), ingress("a.test/img", &[])]);
    let sent =
        ["X-Scheme: https", "X-Forwarded-For: 10.0.0.1", "Connection: Upgrade", "Upgrade: SPDY/3.1", "X-Do: 200"];
    let received = class.http("a.test/img/https://x.test//a", &sent).await.echoed();

    assert_eq!(received.target(), "/img/https://x.test//a");
    let names = ["x-scheme", "x-forwarded-scheme", "x-forwarded-for", "x-original-forwarded-for", "upgrade"];
    assert_eq!(names.map(|name| received.header(name)), ["http", "http", CLIENT, "10.0.0.1", "SPDY/3.1"]);
    assert_eq!(received.header("x-request-id").len(), 32);
    assert_eq!(class.http("a.test/", &["X-Request-ID: 7"]).await.echoed().header("x-request-id"), "7");
}

#[tokio::test(start_paused = true)]
async fn upstream_vhost_keeps_its_port_and_takes_variables() {
    for (written, host) in
        [("s3.test:9000", "s3.test:9000"), ("$service_name.$namespace:$service_port", "app.default:80")]
    {
        let class = Class::plain(&[ingress("a.test/", &[("upstream-vhost", written)])]);
        assert_eq!(class.http("a.test/", &[]).await.echoed().header("host"), host);
    }
    let class = Class::plain(&[ingress("a.test/", &[("upstream-vhost", "$arg_to")])]);
    assert_eq!(class.http("a.test/?to=b/admin", &[]).await.status(), 400);
}

#[tokio::test(start_paused = true)]
async fn rewrite_target_can_have_a_query_or_be_a_url() {
    let get = async |target| {
        Class::plain(&[ingress("a.test/u/(.*)", &[("rewrite-target", target)])]).http("a.test/u/a&b?c", &[]).await
    };
    assert_eq!(get("/index.php?u=$1").await.echoed().target(), "/index.php?u=a%26b&c");
    assert_eq!(get("/$1?").await.echoed().target(), "/a&b");

    let response = get("https://b.test/new/$1").await;
    assert_eq!((response.status(), response.header("location")), (302, "https://b.test/new/a&b?c"));
    assert_eq!(get("https://$host$request_uri").await.header("location"), "https://a.test/u/a&b?c");
    assert_eq!(get("https://$1.test/").await.status(), 503);
}

#[tokio::test(start_paused = true)]
async fn path_without_its_final_slash_is_redirected_unless_it_has_a_rule() {
    let text = |place| ingress_of_type(place, "ImplementationSpecific", &[]);
    let class = Class::plain(&[text("a.test/app/"), text("a.test/b/"), text("a.test/b"), ingress("a.test/c/", &[])]);

    let response = class.http("a.test/app?x", &[]).await;
    assert_eq!((response.status(), response.header("location")), (301, "http://a.test/app/?x"));
    for place in ["a.test/app/", "a.test/b", "a.test/c"] {
        assert_eq!(class.http(place, &[]).await.verdict(), OK, "{place}");
    }
    assert_eq!(class.verdict("a.test/c/").fidelity(), IngressFidelity::Different);
}

#[tokio::test(start_paused = true)]
async fn one_key_stays_with_one_pod_until_that_fails() {
    const REPEATS: usize = 7;
    let class = Class::plain(&[ingress("a.test/", &[("upstream-hash-by", "$arg_room")])]);
    for remaining_bytes in 0..20 {
        for user in 0..REPEATS {
            class.http(&format!("a.test/?user={user}&room={remaining_bytes}"), &[]).await;
        }
        assert!(class.backends.iter().all(|backend| backend.requests().is_multiple_of(REPEATS)));
    }
    assert!(class.backends.iter().all(|backend| backend.requests() > 0));

    class.backends[0].kill().await;
    for remaining_bytes in 0..20 {
        assert_eq!(class.http(&format!("a.test/?room={remaining_bytes}"), &[]).await.verdict(), OK);
    }
}

#[tokio::test(start_paused = true)]
async fn alias_has_the_guards_of_its_host_and_takes_no_foreign_name() {
    let mut foreign = ingress("*.other.test/only", &[]);
    foreign["metadata"]["namespace"] = "other".into();
    let class = Class::plain(&[
        ingress("a.test/", &[("server-alias", "b.test, c.test, x.other.test")]),
        ingress("a.test/admin", &[("allowlist-source-range", "10.0.0.0/8")]),
        ingress("c.test/only", &[]),
        foreign,
    ]);

    for (place, status) in [("b.test/", 200), ("b.test/admin", 403), ("c.test/", 404), ("x.other.test/", 404)] {
        assert_eq!(class.http(place, &[]).await.status(), status, "{place}");
    }
    assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Different);
}

#[tokio::test(start_paused = true)]
async fn backend_can_be_named_by_its_target_port() {
    for (port, status) in
        [(json!({ "number": 8080 }), 200), (json!({ "name": "web" }), 200), (json!({ "number": 1 }), 500)]
    {
        let mut object = ingress("a.test/", &[]);
        object["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["port"] = port;
        assert_eq!(Class::plain(&[object]).http("a.test/", &[]).await.status(), status);
    }
}

#[tokio::test(start_paused = true)]
async fn own_ranges_replace_those_of_the_class_but_not_its_block_list() {
    let own = |place, ranges| ingress(place, &[("whitelist-source-range", ranges), ("block-cidrs", "10.0.0.1")]);
    let ingresses = [own("a.test/", ""), own("b.test/", CLIENT)];

    let class = Class::new(json!({ "annotations": { "allowlist-source-range": "10.0.0.0/8" } }), &ingresses);
    assert_eq!([class.http("a.test/", &[]).await.status(), class.http("b.test/", &[]).await.status()], [403, 200]);
    let class = Class::new(json!({ "annotations": { "block-cidrs": CLIENT } }), &ingresses);
    assert_eq!(class.http("b.test/", &[]).await.status(), 403);
}

#[tokio::test(start_paused = true)]
async fn cookie_and_rate_limit_take_their_settings() {
    let defaults = json!({ "limit-req-status-code": 503, "limit-rpm": 1, "limit-burst-multiplier": 1 });
    let cookie = [("affinity", "cookie"), ("session-cookie-max-age", "60"), ("session-cookie-path", "/a")];
    let class = Class::new(json!({ "annotations": defaults }), &[ingress("a.test/", &cookie)]);

    assert!(
        class.http("a.test/", &[]).await.header("set-cookie").ends_with("Path=/a; HttpOnly; SameSite=Lax; Max-Age=60")
    );
    assert_eq!(class.http("a.test/", &[]).await.verdict(), (503, "rate_limited"));
}

#[tokio::test(start_paused = true)]
async fn challenge_in_a_protected_ingress_needs_no_password_and_opens_nothing_else() {
    const CHALLENGE: &str = "a.test/.well-known/acme-challenge/token";
    let login = [("auth-type", "basic"), ("auth-secret", "users")];
    let class =
        Class::plain(&[ingress("a.test/", &login), ingress_of_type(CHALLENGE, "ImplementationSpecific", &login)]);

    for (rest, status) in [("", 200), ("/../../../x", 401), ("/..;/..;/..;/x", 400), ("%2F..%2F..%2F..%2Fx", 400)] {
        assert_eq!(class.http(&format!("{CHALLENGE}{rest}"), &[]).await.status(), status, "{rest}");
    }
}

#[tokio::test(start_paused = true)]
async fn main_service_answers_while_its_canary_has_no_pod() {
    let annotations = [("canary", "true"), ("canary-weight", "100"), ("canary-by-header", "x-try")];
    for (service, port, to_canary) in [("empty", 80, 0), ("no-such-port", 1, 0), ("auth", 80, 2)] {
        let class =
            Class::plain(&[ingress("a.test/", &[]), with_service(ingress("a.test/", &annotations), service, port)]);
        for headers in [&[][..], &["X-Try: always"]] {
            assert_eq!(class.http("a.test/", headers).await.verdict(), OK, "{service} {headers:?}");
        }
        assert_eq!(class.auth.requests(), to_canary, "{service}");
    }
}

#[tokio::test(start_paused = true)]
async fn sticky_services_of_one_host_keep_their_cookies_apart() {
    let sticky = ("affinity", "cookie");
    let regex = [sticky, ("use-regex", "true")];
    for (annotations, path, other_service, expected) in [
        (&[sticky][..], "/a", "app", "/"),
        (&[sticky], "/a", "next", "/a"),
        (&[sticky, ("session-cookie-path", "/")], "/a", "next", "/"),
        (&[sticky, ("session-cookie-name", "own")], "/a", "next", "/"),
        (&regex, "/a(/|$)(.*)", "next", "/a"),
        (&regex, "/a/x?.*", "next", "/a/"),
    ] {
        let other = with_service(ingress("a.test/b", &[sticky]), other_service, 80);
        let response =
            Class::plain(&[ingress(&format!("a.test{path}"), annotations), other]).http("a.test/a/y", &[]).await;
        assert!(response.header("set-cookie").contains(&format!("Path={expected};")), "{path}: {}", response.head);
    }
}

#[tokio::test(start_paused = true)]
async fn forwarded_prefix_takes_groups_and_variables() {
    for (written, expected) in [("/$1", "/t2"), ("/$1$3", "/t2"), ("/$namespace", "/default"), ("/plain", "/plain")] {
        let annotations = [("rewrite-target", "/$2"), ("x-forwarded-prefix", written)];
        let class = Class::plain(&[ingress("a.test/(t1|t2)/(.*)", &annotations)]);
        let received = class.http("a.test/t2/x", &["X-Forwarded-Prefix: /forged"]).await.echoed();
        assert_eq!([received.target(), received.header("x-forwarded-prefix")], ["/x", expected]);
    }
}
