//! Snippets that change headers or close paths, and those that stay refused.

use super::*;

#[tokio::test(start_paused = true)]
async fn headers_of_the_class_and_of_snippets_reach_both_sides() {
    let snippet = r#"
        more_set_headers "X-Frame: own" 'X-Asked: $request_uri';  # deny all;
        more_clear_headers Server;
        add_header X-Good 1;
        add_header X-Always "a;
            b" always;
        proxy_set_header X-Url $scheme://$host$uri;
        proxy_set_header X-User $cookie_user;
        proxy_set_header Upgrade $http_upgrade;
        more_clear_input_headers X-Debug;"#;
    let defaults = json!({
        "response-headers": "X-Frame: all\nX-All: 1", "request-headers": "X-Env: a", "hide-headers": "X-By",
        "enable-underscores-in-headers": true,
    });
    let annotations = [("configuration-snippet", snippet), ("rewrite-target", "/new")];
    let class = Class::new(json!({ "annotations": defaults }), &[ingress("a.test/", &annotations)]);

    let sent = ["X-User: root", "X_User: root", "X-Debug: 1", "X-Respond: Server: a", "X-Respond: X-By: a"];
    let response = class.http("a.test/old?q", &sent).await;
    let names = ["x-frame", "x-all", "x-asked", "x-good", "server", "x-by"];
    assert_eq!(names.map(|name| response.header(name)), ["own", "1", "/old?q", "1", "", ""]);
    let received = response.echoed();
    let names = ["x-url", "x-env", "x-user", "x_user", "x-debug"];
    assert_eq!(names.map(|name| received.header(name)), ["http://a.test/old", "a", "", "", ""]);

    let failure = class.http("a.test/", &["X-Do: 500"]).await;
    assert_eq!([failure.header("x-good"), failure.header("x-always")], ["", "a; b"]);
}

#[tokio::test(start_paused = true)]
async fn server_snippet_closes_paths_of_the_whole_host_with_the_precedence_of_nginx() {
    let snippet = r#"location /private { deny all; } location = /api/one { return 410; } location /. { internal; }
        location ~* "\.bak$" { deny all; return 404; } if ($uri = /gone) { return 451; }"#;
    let class = Class::plain(&[
        ingress("a.test/", &[("server-snippet", snippet)]),
        ingress("a.test/api", &[]),
        ingress("a.test/private/open", &[]),
        ingress_of_type("a.test/exact.bak", "Exact", &[]),
        ingress_of_type("a.test/gone", "Exact", &[]),
    ]);

    assert_statuses(&class, &[("/", 200), ("/private", 403), ("/privateer", 403), ("/private/open/x", 200)]).await;
    assert_statuses(&class, &[("/api/one", 410), ("/api/ones", 200), ("/.git/x", 404), ("/gone", 451)]).await;
    assert_statuses(&class, &[("/private/open/a.BAK", 404), ("/a.bak.txt", 200), ("/exact.bak", 200)]).await;
    assert_eq!(class.verdict("a.test/").fidelity(), IngressFidelity::Same);
}

#[tokio::test(start_paused = true)]
async fn no_spelling_of_a_closed_path_reaches_a_backend() {
    let spellings =
        "/a/b //a//b /%61/b /a%2Fb /x/../a/b /x/%2e%2e/a/b /x/..;/a/b /a;x/b /A/B /a\\b /./a/b /a/b/ /a/b?x /a/b#x";
    for name in ["server-snippet", "configuration-snippet"] {
        for head in ["location /a/b", "location =/a/b", "location ~ ^/a/b$", "if ($request_uri ~ \"^/a/b\")"] {
            let class = Class::plain(&[ingress("a.test/", &[(name, &format!("{head} {{ return 403; }}"))])]);
            for path in spellings.split(' ') {
                let status = class.http(&format!("a.test{path}"), &[]).await.status();
                assert!(matches!(status, 400 | 403), "{name} {head} {path}: {status}");
            }
            assert_statuses(&class, &[("/a/c", 200)]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn configuration_snippet_closes_only_its_own_paths() {
    let class = Class::plain(&[
        ingress("a.test/", &[("configuration-snippet", "location ~ /metrics { deny all; }")]),
        ingress("a.test/admin", &[("configuration-snippet", "deny all;")]),
        ingress("a.test/api", &[]),
    ]);
    assert_statuses(&class, &[("/metrics", 403), ("/api/metrics", 200), ("/admin/x", 403), ("/administer", 200)]).await;
}

#[tokio::test(start_paused = true)]
async fn server_snippet_of_a_refused_ingress_still_closes() {
    let annotations = [("server-snippet", "location /x { deny all; }"), ("enable-modsecurity", "true")];
    let class = Class::plain(&[ingress("a.test/", &[]), ingress("a.test/b", &annotations)]);
    assert_statuses(&class, &[("/", 200), ("/x", 403), ("/b", 503)]).await;

    // All namespaces share the rules without a host.
    let class = Class::plain(&[ingress("/", &[]), ingress("/b", &[("server-snippet", "return 403;")])]);
    assert_statuses(&class, &[("/", 200), ("/b", 503)]).await;
}

#[tokio::test(start_paused = true)]
async fn any_other_snippet_is_refused() {
    for snippet in [
        "add_header A b; auth_basic on;",
        "allow 10.0.0.0/8; deny all;",
        "return 200;",
        "return 302 //b.test;",
        "return 302 /$arg_to;",
        "return 302 /$1;",
        "rewrite ^/(.*) /x/$1 last;",
        "rewrite ^/a /x/../admin last;",
        "client_max_body_size 1k;",
        "location /x { allow 10.0.0.1; deny all; }",
        "location /x { }",
        "location @x { deny all; }",
        "location ~ ^/(?!open) { deny all; }",
        "location ~ a)|(b { deny all; }",
        "location ~ \\s { deny all; }",
        "if ($request_uri ~ debug=1) { return 403; }",
        "if ($uri !~ ^/open) { return 403; }",
        "more_clear_input_headers X-Auth-*;",
        "more_set_headers -s 404 'A: b';",
        "more_set_headers 'Content-Length: 0';",
        "add_header A $upstream_addr;",
        "add_header A b; } location /x {",
        &"add_header A b;".repeat(1000),
    ] {
        for (name, neighbour) in [("configuration-snippet", 200), ("server-snippet", 503)] {
            let class = Class::plain(&[ingress("a.test/", &[(name, snippet)]), ingress("a.test/b", &[])]);
            assert!(class.verdict("a.test/").is_refused(), "{snippet}");
            assert_statuses(&class, &[("/", 503), ("/b", neighbour)]).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn custom_headers_come_only_from_the_own_namespace() {
    for (reference, value, fidelity) in
        [("default/a", "a", IngressFidelity::Same), ("other/a", "", IngressFidelity::Different)]
    {
        let class = Class::plain(&[ingress("a.test/", &[("custom-headers", reference)])]);
        assert_eq!(class.http("a.test/", &[]).await.header("x-map"), value);
        assert_eq!(class.verdict("a.test/").fidelity(), fidelity);
    }
}

#[tokio::test(start_paused = true)]
async fn closed_path_is_not_served_by_the_prefix_with_its_slash() {
    for closing in [
        ingress("a.test/", &[("server-snippet", "location /admin { deny all; }")]),
        ingress("a.test/", &[("configuration-snippet", "location = /admin { deny all; }")]),
        ingress("a.test/admin", &[("configuration-snippet", "deny all;")]),
    ] {
        let class = Class::plain(&[closing, ingress("a.test/admin/", &[])]);
        assert_statuses(&class, &[("/admin", 403), ("/admin/", 200), ("/admin/x", 200)]).await;
    }
}

#[tokio::test(start_paused = true)]
async fn too_many_headers_close_their_paths() {
    let snippet = |numbers: std::ops::Range<u32>| {
        format!("more_set_headers {};", Vec::from_iter(numbers.map(|number| format!("h{number}:1"))).join(" "))
    };

    let class = Class::plain(&[ingress("a.test/", &[("configuration-snippet", &snippet(0..26_000))])]);
    assert!(class.translation.plan.sites["http"]["a.test"].text().len() < 50_000);
    assert_statuses(&class, &[("/", 503)]).await;

    let class = Class::plain(&[
        ingress("a.test/", &[("server-snippet", &snippet(0..200))]),
        ingress("a.test/b", &[("server-snippet", &snippet(200..400))]),
    ]);
    assert!(class.verdict("a.test/").is_refused());
    assert_statuses(&class, &[("/", 503), ("/b", 503)]).await;
}
