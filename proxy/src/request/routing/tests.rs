//! Ambiguous requests, and the choice of site and rule.

mod form;

use overlay_routes::rewrite::Scheme;

use crate::request::ClientNetwork;
use crate::serve::ListenerKind;
use crate::testing::http2::{self, DATA, END_HEADERS, HEADERS, PREFACE, RST_STREAM, frame};
use crate::testing::{CLIENT, Kind, OK, Proxy, in_every_mode, serve, until_idle};

const GET: &str = "GET / HTTP/1.1\r\nHost: web\r\n";
const POST: &str = "POST / HTTP/1.1\r\nHost: web\r\n";
const CHUNKED: &str = "Transfer-Encoding: chunked\r\n";
const CHUNKS: &str = "\r\n1\r\nx\r\n0\r\n\r\n";

#[tokio::test(start_paused = true)]
async fn ambiguous_request_is_refused_and_reaches_no_backend() {
    let cases = [
        ("GET / HTTP/1.1\r\n\r\n".to_owned(), 400),
        (format!("{GET}Host: other.test\r\n\r\n"), 400),
        ("GET / HTTP/1.1\r\nHost: web b/c\r\n\r\n".to_owned(), 400),
        ("GET http://other.test/ HTTP/1.1\r\nHost: web\r\n\r\n".to_owned(), 400),
        (format!("{POST}Content-Length: 1\r\nContent-Length: 2\r\n\r\nxy"), 400),
        (format!("{POST}Content-Length: +1\r\n\r\nx"), 400),
        (format!("{POST}Transfer-Encoding: gzip, chunked\r\n{CHUNKS}"), 400),
        (format!("{POST}{CHUNKED}{CHUNKED}{CHUNKS}"), 400),
        (format!("POST / HTTP/1.0\r\nHost: web\r\n{CHUNKED}{CHUNKS}"), 400),
        (format!("{GET}X-A : b\r\n\r\n"), 400),
        (format!("{GET}X-A: b\r\n c\r\n\r\n"), 400),
        ("get / HTTP/1.1\r\nHost: web\r\n\r\n".to_owned(), 400),
        (format!("{GET}X-A: {}\r\n\r\n", "x".repeat(70_000)), 431),
        (format!("{GET}{}\r\n", "X-A: b\r\n".repeat(1025)), 431),
        (format!("GET /{} HTTP/1.1\r\nHost: web\r\n\r\n", "x".repeat(17_000)), 414),
        ("CONNECT web:80 HTTP/1.1\r\nHost: web:80\r\n\r\n".to_owned(), 405),
    ];

    // These rules depend on method and path.
    let guarded = "[[rule]]\npath = '/admin'\nmethod = 'GET'\nsources = '198.51.100.0/24'";
    let route = "regex = '/.*'\nmethod = ['GET', 'POST']";

    for (kind, rule) in [(Kind::Site, guarded), (Kind::Gateway, route), (Kind::Mesh, guarded)] {
        let (proxy, backend) = serve(kind, &format!("protocol = 'http1'\n{rule}"));
        for (request, status) in &cases {
            let mut wire = proxy.connect();
            assert_eq!(wire.send(request).await.status(), *status, "{request:.200}");
            assert!(*status != 400 || wire.is_closed().await, "{request:.200}");
        }
        for headers in [&[("host", "other.test")][..], &[("content-length", "0"), ("content-length", "00")]] {
            let body = http2::request(proxy.connect(), headers).await;
            assert!(!body.starts_with("GET"), "{body}");
        }
        assert_eq!(backend.requests(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn other_spelling_of_a_guarded_path_reaches_no_backend() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (proxy, backend) = serve(kind, "[[rule]]\npath = '/admin'\nsources = '198.51.100.0/24'");

        for path in ["//admin", "/a/%2e%2e/admin", "/%61dmin#x"] {
            assert_eq!(proxy.request(&format!("GET web{path}"), &[]).await.verdict(), (403, "source_denied"), "{path}");
        }
        for path in ["/a/..%2Fadmin", "/admin%2Fx", "/admin;x", "/a/..\\admin", "/ADMIN"] {
            assert_eq!(proxy.request(&format!("GET web{path}"), &[]).await.verdict(), (400, "bad_path"), "{path}");
        }
        assert_eq!(backend.requests(), 0);

        assert_eq!(proxy.request("GET web/SHOP/", &[]).await.echoed().target(), "/SHOP/");
    }
}

#[tokio::test(start_paused = true)]
async fn upload_that_is_reset_without_an_error_does_not_look_whole() {
    let (proxy, backend) = serve(Kind::Site, "");
    let head = frame(HEADERS, END_HEADERS, 1, &http2::header_block(&[]));
    let start = [PREFACE, &head, &frame(DATA, 0, 1, b"half")].concat();
    let reset = frame(RST_STREAM, 0, 1, &[0; 4]);

    let mut at_once = proxy.connect();
    at_once.write([start.clone(), reset.clone()].concat()).await;

    let mut later = proxy.connect();
    later.write(start).await;
    until_idle().await;
    later.write(reset).await;
    until_idle().await;

    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    assert_eq!(backend.requests(), 1);
    assert_eq!(backend.last_request().body, b"");
}

#[tokio::test(start_paused = true)]
async fn backend_gets_the_head_that_was_matched() {
    let (proxy, _backend) = serve(Kind::Site, "normalise_paths = true");

    let seen = proxy.request("GET web/a/b/%2e%2e/.//c%2Fd?e=%2e#f", &[]).await.echoed();
    assert_eq!(seen.target(), "/a/c%2Fd?e=%2e");

    let headers = ["Connection: host, x-forwarded-for, x-hop", "X-Hop: 1", "X_Forwarded_For: 198.51.100.1"];
    let seen = proxy.request("GET Web", &headers).await.echoed();
    assert_eq!(["host", "x-hop", "x_forwarded_for"].map(|name| seen.header(name)), ["web", "", ""]);
    assert_eq!(seen.header("x-forwarded-for"), CLIENT);

    let seen = proxy.request("GET web", &["Connection: Upgrade", "Upgrade: h2c"]).await.echoed();
    assert_eq!(seen.header("upgrade"), "");

    let seen = http2::request(proxy.connect(), &[("cookie", "a=1"), ("cookie", "b=2")]).await;
    assert!(seen.to_lowercase().contains("cookie: a=1; b=2\r\n"), "{seen}");
}

#[tokio::test(start_paused = true)]
async fn backend_gets_the_body_in_one_framing() {
    in_every_mode("", async |proxy, _backend| {
        let mut wire = proxy.connect();
        assert_eq!(wire.send(format!("{GET}{CHUNKED}{CHUNKS}")).await.echoed().body, b"x");

        let seen = wire.send(format!("{POST}Content-Length: 3\r\n{CHUNKED}{CHUNKS}")).await.echoed();
        assert_eq!(seen.body, b"x");
        assert_eq!(seen.header("content-length"), "");
        assert!(wire.is_closed().await);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn most_specific_rule_wins() {
    let rules = [
        ("prefix", "path = '/api'"),
        ("longer", "path = '/api/v2'"),
        ("exact", "exact = '/api/v2/ping'"),
        ("method", "path = '/api'\nmethod = 'DELETE'"),
        ("header", "path = '/api'\nheader.x-canary = '1'"),
        ("query", "path = '/api'\nquery.beta = { regex = 'y.*' }"),
        ("regex", "regex = '/items/[0-9]+'"),
    ];
    let action = |name| format!("to = 'web'\nresponse_headers.set.x-rule = '{name}'\n");
    let mut proxy = Proxy::start(Kind::Site);
    proxy.add_backend("web");
    proxy.define("web.test", &rules.map(|(name, keys)| format!("[[rule]]\n{keys}\n{}", action(name))).concat());
    proxy.define("*.web.test", &action("wildcard"));

    for (line, headers, rule) in [
        ("GET web.test/api", &[][..], "prefix"),
        ("GET web.test/api/v2/x", &["X-Canary: 1"], "longer"),
        ("GET web.test/api/v2/ping", &[], "exact"),
        ("DELETE web.test/api/x", &["X-Canary: 1"], "method"),
        ("GET web.test/api?beta=yes", &["X-Canary: 1"], "header"),
        ("GET web.test/api?a=1&beta=yes", &[], "query"),
        ("GET web.test/items/12", &[], "regex"),
        ("GET a.b.web.test/api", &[], "wildcard"),
    ] {
        assert_eq!(proxy.request(line, headers).await.header("x-rule"), rule, "{line}");
    }
    for line in ["GET web.test/apis", "GET web.test/items/12/x", "GET web.test/"] {
        assert_eq!(proxy.request(line, &[]).await.verdict(), (404, "no_rule"), "{line}");
    }
}

#[tokio::test(start_paused = true)]
async fn inner_name_is_hidden_at_the_hosts_ports_except_for_its_sources() {
    let name = "web.site.overlay.internal";
    let line = format!("GET {name}");
    let (mut proxy, _backend) = serve(Kind::Site, "");
    let mut inside =
        proxy.connect_to(ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Overlay }, CLIENT);

    proxy.define(name, "to = 'web'\ncertificate = 'none'");
    assert_eq!(inside.request(&line, &[]).await.verdict(), OK);
    assert_eq!(proxy.request(&line, &[]).await.verdict(), (404, "no_site"));

    proxy.define(name, "to = 'web'\ncertificate = 'none'\n[[rule]]\npath = '/open'\nsources = '0.0.0.0/0'");
    assert_eq!(proxy.request(&format!("{line}/open"), &[]).await.verdict(), OK);
    assert_eq!(proxy.request(&line, &[]).await.verdict(), (403, "source_denied"));
}

#[tokio::test(start_paused = true)]
async fn plain_request_to_a_site_with_tls_is_redirected_unless_a_trusted_proxy_has_ended_it() {
    let (mut proxy, _backend) = serve(Kind::Site, "certificate = 'files'");
    let claim = ["X-Forwarded-Proto: https"];

    proxy.configure("https_port = 8443");
    let response = proxy.request("GET web/a?b", &claim).await;
    assert_eq!(response.verdict(), (308, "https_only"));
    assert_eq!(response.header("location"), "https://web:8443/a?b");

    proxy.configure(&format!("trusted = '{CLIENT}'"));
    assert_eq!(proxy.request("GET web", &claim).await.verdict(), OK);
}
