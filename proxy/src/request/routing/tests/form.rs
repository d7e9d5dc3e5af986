//! A request reaches its backend as it was sent, unless a rule depends on its form.

use crate::testing::{CLIENT, Kind, OK, in_every_mode, serve};

const GUARDED: &str = "[[rule]]\npath = '/admin'\nsources = '198.51.100.0/24'";
const ODD_PATHS: [&str; 10] = [
    "/bucket//photos/a.jpg",
    "/api/exchanges/%2F//publish",
    "/dav/Icon%0D",
    "/files/.%2FREADME.md",
    "/fit/300/http://img.test/a.png",
    "/100%",
    "/@scope%2fpkg",
    "/a/./b/../%7e",
    "/a\\b",
    "/é|{a}",
];

#[tokio::test(start_paused = true)]
async fn request_without_rules_keeps_its_form() {
    in_every_mode("", async |proxy, _backend| {
        let long = format!("/{0}?{0}", "x".repeat(20_000));
        for target in ODD_PATHS.into_iter().chain(["/../a", "*", &long]) {
            let request = format!("OPTIONS {target} HTTP/1.1\r\nHost: web\r\n\r\n");
            assert_eq!(proxy.connect().send(request).await.echoed().target(), target);
        }

        let headers = ["Connection: keep-alive", "a: 1", "cookie: a=1", "cookie: b=2", "b: 2", "c: 3"];
        let seen = proxy.request("purge Web.", &headers).await.echoed();
        assert!(seen.head.starts_with("purge /"), "{}", seen.head);
        assert_eq!(seen.header("host"), "Web.");
        assert!(seen.head.contains(&headers[1..].join("\r\n")), "{}", seen.head);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn path_beside_a_guard_is_normalised_only_if_its_readings_disagree() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (proxy, _backend) = serve(kind, GUARDED);

        for path in ODD_PATHS {
            assert_eq!(proxy.request(&format!("GET web{path}"), &[]).await.echoed().target(), path);
        }
        for (path, normal) in [("/admin/../a", "/a"), ("//a/admin", "/a/admin"), ("/../www/admin", "/www/admin")] {
            assert_eq!(proxy.request(&format!("GET web{path}"), &[]).await.echoed().target(), normal);
        }
        for path in ["/admin%00a", "/admin%09", "/%u0061dmin", "/%%361dmin", "/\\a/admin"] {
            assert_eq!(proxy.request(&format!("GET web{path}"), &[]).await.verdict(), (400, "bad_path"), "{path}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn key_of_the_proxy_normalises_paths_unless_a_site_declines() {
    in_every_mode("", async |mut proxy, _backend| {
        proxy.configure("normalise_paths = true");
        assert_eq!(proxy.request("GET web/a//%62", &[]).await.echoed().target(), "/a/b");
        assert_eq!(proxy.request("GET web/a/..%2Fb", &[]).await.verdict(), (400, "bad_path"));

        if proxy.kind != Kind::Gateway {
            proxy.define("web", "to = 'web'\nnormalise_paths = false");
            assert_eq!(proxy.request("GET web/a//%62", &[]).await.echoed().target(), "/a//%62");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn authentication_service_and_backend_get_one_normal_form() {
    let (mut proxy, _backend) = serve(Kind::Site, "forward_auth = { to = 'auth', path = '/check' }");
    let auth = proxy.add_backend("auth");
    proxy.configure(&format!("trusted = '{CLIENT}'"));

    let seen = proxy.request("GET Web./open/..//admin", &["X-Forwarded-Host: other"]).await.echoed();
    assert_eq!(auth.last_request().header("x-original-url"), "http://web/admin");
    assert_eq!([seen.target(), seen.header("host"), seen.header("x-forwarded-host")], ["/admin", "web", "web"]);
    assert_eq!(proxy.request("delete web", &[]).await.verdict(), (400, "bad_method"));
}

#[tokio::test(start_paused = true)]
async fn rewrites_and_redirects_keep_the_rest_of_the_path() {
    in_every_mode("rewrite.prefix = '/new'", async |mut proxy, _backend| {
        assert_eq!(proxy.request("GET web/a//%7e%0D", &[]).await.echoed().target(), "/new/a//%7e%0D");
        assert_eq!(proxy.request("GET web/../a", &[]).await.echoed().target(), "/new/a");
        assert_eq!(proxy.request("GET web/..%2Fa", &[]).await.verdict(), (400, "bad_path"));

        proxy.define("web", "redirect.scheme = 'https'");
        assert_eq!(proxy.request("GET web/a//%7e", &[]).await.header("location"), "https://web/a//%7e");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn redirect_with_query_and_fragment_keeps_the_clients_query() {
    in_every_mode("", async |mut proxy, _backend| {
        proxy.define("web", "redirect = { scheme = 'https', path = '/web/?a=1#/home' }");
        assert_eq!(proxy.request("GET web/?b=2", &[]).await.header("location"), "https://web/web/?a=1&b=2#/home");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn mesh_without_rules_passes_any_host_and_requests_for_a_forward_proxy() {
    let (proxy, _backend) = serve(Kind::Mesh, "");

    assert_eq!(proxy.connect().send("OPTIONS / HTTP/1.0\r\n\r\n").await.verdict(), OK);
    assert_eq!(proxy.request("GET a:1,b:2", &[]).await.echoed().header("host"), "a:1,b:2");

    let request = "GET http://a.test/b HTTP/1.1\r\nhost: a.test\r\nproxy-authorization: a\r\nproxy: b";
    assert_eq!(proxy.connect().send(format!("{request}\r\n\r\n")).await.echoed().head, request);
}

#[tokio::test(start_paused = true)]
async fn only_a_trusted_proxy_describes_the_client() {
    let names = ["x-real-ip", "x-forwarded-port", "x-forwarded-host", "x-forwarded-email", "x_forwarded_host", "proxy"];
    let claims = [
        "X-Forwarded-For: 203.0.113.9",
        "X-Real-IP: 203.0.113.1",
        "X-Forwarded-Host: front:81",
        "X-Forwarded-Email: ann",
        "X_Forwarded_Host: a",
        "Proxy: a",
    ];
    let declined = format!("trusted = '{CLIENT}'");
    let trusted = format!("{declined}\nkeep_forwarded = true");

    for kind in [Kind::Site, Kind::Gateway] {
        for (settings, rule, expected) in [
            ("", "", [CLIENT, "80", "web", "", "", ""]),
            ("", "request_headers.add.x-forwarded-port = '1'", [CLIENT, "1", "web", "", "", ""]),
            (&trusted, "", ["203.0.113.9", "81", "front:81", "ann", "", ""]),
            (&trusted, "cache = true", ["203.0.113.9", "80", "web", "", "", ""]),
            (&declined, "", ["203.0.113.9", "80", "web", "", "", ""]),
        ] {
            let (mut proxy, _backend) = serve(kind, rule);
            proxy.configure(settings);

            let seen = proxy.request("GET web", &claims).await.echoed();
            assert_eq!(names.map(|name| seen.header(name)), expected, "{settings} {rule}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn health_probe_is_answered_only_where_no_application_would_be() {
    for kind in [Kind::Site, Kind::Gateway] {
        let (mut proxy, _backend) = serve(kind, "");

        assert_eq!(proxy.connect().send("GET /healthz HTTP/1.0\r\n\r\n").await.verdict(), (200, "healthy"));
        assert_eq!(proxy.request("GET [2001:db8::1]:80/healthz", &[]).await.verdict(), (200, "healthy"));
        assert_eq!(proxy.request("GET web/healthz", &[]).await.verdict(), OK);
        assert_eq!(proxy.request("GET gone.test/healthz", &[]).await.verdict(), (404, "no_site"));

        proxy.define("*", "to = 'web'");
        assert_eq!(proxy.request("GET 192.0.2.1/healthz", &[]).await.verdict(), OK);
    }
}

#[tokio::test(start_paused = true)]
async fn spellings_of_a_url_are_cached_apart_and_outdated_together() {
    let (proxy, backend) = serve(Kind::Site, "cache = true");
    let lasting = ["X-Respond: Cache-Control: max-age=60"];

    for path in ["/a/b", "/a//b", "/a/b", "/a//b"] {
        assert_eq!(proxy.request(&format!("GET web{path}"), &lasting).await.echoed().target(), path);
    }
    assert_eq!(backend.requests(), 2);

    proxy.request("PUT web/a/%62", &[]).await;
    proxy.request("GET web/a/b", &lasting).await;
    assert_eq!(backend.requests(), 4);
}
