//! The limits and timeouts of clients' connections, and load balancers in front.

use overlay_routes::rewrite::Scheme;

use super::ListenerKind;
use crate::request::ClientNetwork;
use crate::shared::ProcessStage;
use crate::testing::http2::{self, PREFACE, SETTINGS};
use crate::testing::{CLIENT, Kind, OK, OTHER_CLIENT, in_every_mode, serve, sleep_secs, until_idle};

#[tokio::test(start_paused = true)]
async fn connection_beyond_a_clients_limit_is_closed_until_another_ends() {
    in_every_mode("", async |mut proxy, _backend| {
        proxy.configure("max_client_connections = 20");

        let mut open: Vec<_> = (0..20).map(|_| proxy.connect()).collect();
        until_idle().await;
        assert!(proxy.connect().is_closed().await);

        assert_eq!(proxy.take_count("connection_refused"), 1);

        open.remove(0);
        until_idle().await;
        assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn client_without_a_whole_request_is_closed_after_ten_seconds() {
    for kind in [Kind::Site, Kind::Gateway] {
        let (proxy, _backend) = serve(kind, "");
        for (sent, event) in [("", "opening_failed"), ("GET / HTTP/1.1\r\n", "slow_client")] {
            let mut wire = proxy.connect();
            wire.write(sent).await;

            sleep_secs(9).await;
            assert!(!wire.is_closed().await);
            sleep_secs(2).await;
            assert!(wire.is_closed().await);
            assert_eq!(proxy.take_count(event), 1);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connection_is_closed_after_75_seconds_and_a_busy_one_stays() {
    let (proxy, _backend) = serve(Kind::Site, "");
    let mut idle = proxy.connect();
    let mut busy = proxy.connect();
    idle.request("GET web", &[]).await;
    busy.begin("GET web", &["X-Do: events"]).await;

    sleep_secs(74).await;
    assert!(!idle.is_closed().await);
    sleep_secs(2).await;
    assert!(idle.is_closed().await);

    sleep_secs(600).await;
    assert!(!busy.is_closed().await);
}

#[tokio::test(start_paused = true)]
async fn client_that_stops_reading_is_closed_after_a_minute() {
    let (proxy, backend) = serve(Kind::Site, "");
    backend.set_body("x".repeat(4 << 20));
    let mut wire = proxy.connect();
    wire.begin("GET web", &[]).await;

    sleep_secs(59).await;
    assert_eq!(proxy.take_count("slow_client"), 0);
    sleep_secs(2).await;
    assert_eq!(proxy.take_count("slow_client"), 1);
    assert!(wire.read().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn responses_that_a_client_leaves_queued_count_against_its_limit() {
    let (mut proxy, backend) = serve(Kind::Site, "cache = true");
    proxy.configure("max_client_connections = 256");
    backend.set_body("x".repeat(60_000));
    assert_eq!(proxy.request("GET web", &["X-Respond: Cache-Control: max-age=600"]).await.verdict(), OK);

    // A window of one byte lets each response begin, and no more.
    let tiny_window = http2::frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 1]);
    let mut connections = Vec::new();
    for _ in 0..128 {
        let mut wire = proxy.connect();
        wire.write([PREFACE, &tiny_window].concat()).await;
        for stream in [1, 3, 5, 7] {
            wire.write(http2::get(stream, &[])).await;
            http2::read_data(&mut wire).await.unwrap();
        }
        connections.push(wire);
    }
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (429, "client_busy"));
    assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), OK);

    drop(connections);
    until_idle().await;
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
}

#[tokio::test(start_paused = true)]
async fn replaced_proxy_tells_busy_clients_to_leave_and_closes_idle_ones_later() {
    let (proxy, _backend) = serve(Kind::Site, "");
    let mut idle = proxy.connect();
    let mut busy = proxy.connect();
    idle.request("GET web", &[]).await;
    busy.request("GET web", &[]).await;
    proxy.shared.enter_stage(ProcessStage::Replaced);

    sleep_secs(4).await;
    assert_eq!(busy.request("GET web", &[]).await.header("connection"), "close");
    assert!(!idle.is_closed().await);

    sleep_secs(2).await;
    assert!(idle.is_closed().await);
}

#[tokio::test(start_paused = true)]
async fn leaving_proxy_serves_new_connections_and_keeps_none_alive() {
    let (proxy, _backend) = serve(Kind::Gateway, "");
    proxy.shared.enter_stage(ProcessStage::Leaving);

    let response = proxy.request("GET web", &[]).await;
    assert_eq!((response.verdict(), response.header("connection")), (OK, "close"));

    let started = tokio::time::Instant::now();
    let (mut sender, connection) = h2::client::handshake(proxy.connect().0).await.unwrap();
    let request = hyper::Request::get("http://web/").body(()).unwrap();
    let (response, _) = sender.send_request(request, true).unwrap();
    let (response, _) = tokio::join!(response, connection);
    assert_eq!(response.unwrap().status(), 200);
    assert!(started.elapsed().as_millis() < 100);
}

#[tokio::test(start_paused = true)]
async fn proxy_header_is_required_from_listed_balancers_and_refused_from_others() {
    let request = "GET / HTTP/1.1\r\nHost: web\r\n\r\n";
    let announced = format!("PROXY TCP4 203.0.113.9 192.0.2.80 4000 80\r\n{request}");

    for kind in [Kind::Site, Kind::Gateway] {
        let (mut proxy, _backend) = serve(kind, "");
        proxy.configure(&format!("proxy_protocol = '{CLIENT}'"));
        assert_eq!(proxy.connect().send(&announced).await.echoed().header("x-forwarded-for"), "203.0.113.9");
        assert_eq!(proxy.connect_from(OTHER_CLIENT).send(&announced).await.status(), 400);

        let mut unannounced = proxy.connect();
        unannounced.write(request).await;
        assert!(unannounced.read().await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn download_may_pause_for_the_send_timeout() {
    let (mut proxy, backend) = serve(Kind::Site, "");
    proxy.configure("send_timeout = '10m'");
    backend.set_body("x".repeat(4 << 20));
    let mut wire = proxy.connect();
    wire.begin("GET web", &[]).await;

    sleep_secs(599).await;
    assert_eq!(wire.response().await.body.len(), 4 << 20);
}

#[tokio::test(start_paused = true)]
async fn private_site_is_like_any_unknown_name_outside_the_overlay() {
    let (mut proxy, backend) = serve(Kind::Site, "private = true");
    proxy.configure(&format!("trusted = '{OTHER_CLIENT}'"));
    let inside = ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Overlay };

    for wildcard in [(404, "no_site"), (200, "fixed_response")] {
        for mut stranger in [proxy.connect(), proxy.connect_to(inside, OTHER_CLIENT)] {
            assert_eq!(stranger.request("GET web", &[]).await.verdict(), wildcard);
            assert_eq!(stranger.request("GET unknown", &[]).await.verdict(), wildcard);
        }
        proxy.define("*", "respond = 'any'");
    }
    assert_eq!(backend.requests(), 0);
    assert_eq!(proxy.connect_to(inside, CLIENT).request("GET web", &[]).await.verdict(), OK);
}
