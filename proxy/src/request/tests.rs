//! The pipeline after the guards: the choice of a service, faults, bodies, changes, mirrors and tunnels.

use std::io::Read as _;
use std::sync::atomic::Ordering::Relaxed;

use flate2::read::GzDecoder;
use tokio::time::Instant;

use crate::testing::{CLIENT, Kind, OK, Proxy, Wire, in_every_mode, serve, sleep_secs, until_idle};

const WEBSOCKET: [&str; 2] = ["Connection: Upgrade", "Upgrade: websocket"];

async fn echoes(tunnel: &mut Wire) -> bool {
    tunnel.write("ping").await;
    tunnel.read_bytes(4).await.is_some_and(|bytes| bytes == b"ping")
}

#[tokio::test(start_paused = true)]
async fn request_is_logged_and_only_the_mesh_leaves_forwarded_headers_alone() {
    in_every_mode("", async |proxy, backend| {
        let response = proxy.request("GET web/a?secret", &["X-Forwarded-For: 203.0.113.1"]).await;
        let expected = if proxy.kind == Kind::Mesh { "203.0.113.1" } else { CLIENT };
        assert_eq!(response.echoed().headers("x-forwarded-for"), [expected]);

        let line = proxy.last_logged().await;
        assert_eq!(line.client.unwrap().to_string(), CLIENT);
        assert_eq!([line.path, line.site.unwrap(), line.service.unwrap()], ["/a", "web", "web"]);
        assert_eq!(line.instance_address, Some(backend.address));
        assert_eq!(line.sent_bytes, response.body.len() as u64);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failure_while_the_daemon_is_away_names_the_daemon() {
    let (proxy, backend) = serve(Kind::Site, "");
    proxy.shared.is_daemon_away.store(true, Relaxed);
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);

    backend.kill().await;
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "daemon_away"));
}

#[tokio::test(start_paused = true)]
async fn weights_split_the_requests_and_a_cookie_keeps_its_instance_on_every_proxy() {
    let mut proxy = Proxy::start(Kind::Site);
    let stable = [proxy.add_backend("stable"), proxy.add_backend("stable")];
    let canary = proxy.add_backend("canary");
    proxy.define("web", "to = { stable = 80, canary = 20 }\n[[rule]]\npath = '/cart'\naffinity = 'seat'");

    let mut wire = proxy.connect();
    for _ in 0..500 {
        wire.request("GET web", &[]).await;
    }
    // Six standard deviations.
    assert!((46..=154).contains(&canary.requests()), "{}", canary.requests());
    assert!(stable.iter().all(|backend| backend.requests() > 100));

    let first = wire.request("GET web/cart", &[]).await;
    let cookie = format!("Cookie: a=b; {}", first.header("set-cookie").split(';').next().unwrap());
    for host in [&proxy, &proxy.start_peer()].repeat(10) {
        let response = host.request("GET web/cart", &[&cookie]).await;
        assert_eq!(response.header("x-instance"), first.header("x-instance"));
        assert_eq!(response.header("set-cookie"), "");
    }
}

#[tokio::test(start_paused = true)]
async fn fault_fails_or_delays_its_share_of_the_requests() {
    in_every_mode("fault.status = 418", async |mut proxy, backend| {
        let mut wire = proxy.connect();
        assert_eq!(wire.request("GET web", &[]).await.verdict(), (418, "injected"));
        assert_eq!(backend.requests(), 0);

        proxy.define("web", "to = 'web'\nfault.delay = '300ms'");
        let began = Instant::now();
        assert_eq!(wire.request("GET web", &[]).await.verdict(), OK);
        assert_eq!(began.elapsed().as_millis(), 300);

        proxy.define("web", "to = 'web'\nfault = { status = 503, percent = 50 }");
        let mut injected = 0;
        for _ in 0..200 {
            if wire.request("GET web", &[]).await.verdict() == (503, "injected") {
                injected += 1;
            }
        }
        assert!((55..=145).contains(&injected), "{injected}");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn body_beyond_the_limit_is_refused_whether_declared_or_not() {
    in_every_mode("max_body = '1KiB'", async |proxy, backend| {
        assert_eq!(proxy.request("POST web", &["Content-Length: 1025"]).await.verdict(), (413, "body_too_large"));

        for (length, verdict) in [(1024, OK), (1025, (413, "body_too_large"))] {
            let mut wire = proxy.connect();
            wire.begin("POST web", &["Transfer-Encoding: chunked"]).await;
            let chunks = format!("{length:x}\r\n{}\r\n0\r\n\r\n", "x".repeat(length));
            assert_eq!(wire.send(chunks).await.verdict(), verdict);
        }
        assert_eq!(backend.requests(), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn rule_rewrites_the_target_and_changes_headers() {
    let rules = "
        [[rule]]
        path = '/v1'
        rewrite = { prefix = '/', host = 'inner.test' }
        request_headers = { set.x-a = 'set', add.x-b = 'added', remove = ['x-c'] }
        response_headers.remove = ['x-instance']
        [[rule]]
        regex = '/u/([a-z]+)'
        rewrite.path = '/users/$1/home'";
    let (proxy, _backend) = serve(Kind::Site, rules);

    let response = proxy.request("GET web/v1/a?b", &["X-A: own", "X-B: own", "X-C: own"]).await;
    let seen = response.echoed();
    assert_eq!(seen.target(), "/a?b");
    assert_eq!(seen.headers("host"), ["inner.test"]);
    assert_eq!(seen.header("x-forwarded-host"), "web");
    assert_eq!(["x-a", "x-b", "x-c"].map(|name| seen.headers(name)), [vec!["set"], vec!["own", "added"], vec![]]);
    assert_eq!(response.header("x-instance"), "");

    assert_eq!(proxy.request("GET web/u/ann", &[]).await.echoed().target(), "/users/ann/home");
}

#[tokio::test(start_paused = true)]
async fn text_is_compressed_for_clients_that_accept_it() {
    in_every_mode("compress = true", async |proxy, backend| {
        let page = "all work and no play\n".repeat(1000);
        let html = "X-Respond: Content-Type: text/html";
        backend.set_body(page.clone());

        let response = proxy.request("GET web", &[html, "X-Respond: ETag: \"1\"", "Accept-Encoding: gzip"]).await;
        let mut unpacked = String::new();
        GzDecoder::new(&response.body[..]).read_to_string(&mut unpacked).unwrap();
        assert_eq!(unpacked, page);
        assert_eq!(response.header("etag"), "\"1\"");

        let response = proxy.request("GET web", &[html, "Accept-Encoding: gzip;q=0"]).await;
        assert_eq!(response.body, page.as_bytes());
        assert_eq!(response.header("vary"), "accept-encoding");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hanging_mirror_gets_small_bodies_and_delays_nobody() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, backend) = serve(kind, "mirror.to = 'shadow'");
        let mirror = proxy.add_backend("shadow");
        mirror.behave("hold");

        let began = Instant::now();
        let mut wire = proxy.connect();
        for body in ["body".to_owned(), "x".repeat(70_000)] {
            wire.begin("POST web", &[&format!("Content-Length: {}", body.len())]).await;
            assert_eq!(wire.send(body).await.header("x-instance"), backend.id);
        }
        assert!(began.elapsed().is_zero());

        until_idle().await;
        assert_eq!(mirror.last_request().body, b"body");
        assert_eq!(proxy.take_count("mirror_skipped"), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn websockets_and_event_streams_flow_at_once_and_outlive_their_site() {
    let (mut proxy, backend) = serve(Kind::Site, "compress = true\ncache = true");
    let mut tunnel = proxy.connect();
    assert_eq!(tunnel.request("GET web", &WEBSOCKET).await.status(), 101);
    assert!(echoes(&mut tunnel).await);

    let mut events = proxy.connect();
    events.begin("GET web", &["Accept-Encoding: gzip", "X-Do: events"]).await;
    assert_eq!(events.read_head().await.unwrap().status(), 200);
    assert_eq!(events.read_chunk().await.unwrap(), b"data: 1\n\n");

    proxy.definitions.clear();
    proxy.pools.clear();
    proxy.apply();
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (404, "no_site"));

    backend.release();
    assert_eq!(events.read_chunk().await.unwrap(), b"data: 2\n\n");
    assert!(echoes(&mut tunnel).await);
}

#[tokio::test(start_paused = true)]
async fn websocket_ends_only_after_its_idle_timeout() {
    in_every_mode("idle_timeout = '100s'", async |proxy, _backend| {
        let mut tunnel = proxy.connect();
        tunnel.request("GET web", &WEBSOCKET).await;
        for _ in 0..3 {
            sleep_secs(99).await;
            assert!(echoes(&mut tunnel).await);
        }
        assert_eq!(proxy.shared.clients.connections.load(Relaxed), 1);

        sleep_secs(101).await;
        assert!(tunnel.is_closed().await);
        assert_eq!(proxy.last_logged().await.sent_bytes, 12);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn upgrade_that_only_one_side_wants_opens_no_tunnel() {
    let (proxy, _backend) = serve(Kind::Site, "");
    let mut wire = proxy.connect();

    assert_eq!(wire.request("GET web", &[WEBSOCKET[0], WEBSOCKET[1], "X-Do: 200"]).await.verdict(), OK);
    assert_eq!(wire.request("GET unknown.test", &[]).await.verdict(), (404, "no_site"));

    for headers in [&["X-Do: 101"][..], &["X-Do: 101", "X-Respond: Upgrade: websocket"]] {
        assert_eq!(wire.request("GET web", headers).await.verdict(), (502, "backend_invalid"));
    }
}
