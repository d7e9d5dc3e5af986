//! Retries and timeouts.

use tokio::time::Instant;

use crate::socket::memory;
use crate::testing::{Kind, OK, OTHER_CLIENT, in_every_mode, serve, sleep_secs, until_idle};

const RETRY_ONCE: &str = "retry = { statuses = [500], attempts = 1 }";

#[tokio::test(start_paused = true)]
async fn only_safe_requests_are_retried() {
    for (rule, line, behaviour, verdict, attempts) in [
        ("", "POST web", "close", (502, "backend_closed"), 1),
        ("", "GET web", "close", (502, "backend_closed"), 3),
        ("", "GET web", "500", (500, ""), 1),
        ("", "GET web", "garbage", (502, "backend_invalid"), 1),
        (RETRY_ONCE, "GET web", "500", (500, ""), 2),
        (RETRY_ONCE, "POST web", "500", (500, ""), 1),
        ("retry = { statuses = [500], attempts = 2 }", "GET web", "500", (500, ""), 3),
        ("retry = { statuses = [500], unsafe_methods = true }", "POST web", "500", (500, ""), 3),
    ] {
        in_every_mode(rule, async |mut proxy, first| {
            let second = proxy.add_backend("web");
            let response = proxy.request(line, &[&format!("X-Do: {behaviour}")]).await;

            assert_eq!(response.verdict(), verdict, "{rule} {line} {behaviour}");
            assert_eq!(first.requests() + second.requests(), attempts, "{rule} {line} {behaviour}");
            assert!(first.requests().abs_diff(second.requests()) <= 1, "a retry prefers another instance");
            assert_eq!(proxy.take_count("retry"), attempts as u64 - 1);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn retries_stay_within_the_budget() {
    let (proxy, backend) = serve(Kind::Site, RETRY_ONCE);
    let mut wire = proxy.connect();
    for _ in 0..600 {
        wire.request("GET web", &["X-Do: 500"]).await;
    }

    // 200 saved up, and a fifth of the requests.
    let retries = backend.requests() - 600;
    assert!((300..=320).contains(&retries), "{retries}");
}

#[tokio::test(start_paused = true)]
async fn body_is_replayed_up_to_64_kib() {
    for (length, attempts) in [(65_536, 2), (65_537, 1)] {
        let (proxy, backend) = serve(Kind::Site, RETRY_ONCE);
        let body = "x".repeat(length);
        let mut wire = proxy.connect();
        wire.begin("PUT web", &["X-Do: 500", &format!("Content-Length: {length}")]).await;

        assert!(wire.send(&body).await.echoed().body == body.as_bytes());
        assert_eq!(backend.requests(), attempts);
    }
}

#[tokio::test(start_paused = true)]
async fn refused_connection_is_tried_four_times_with_growing_pauses() {
    in_every_mode("", async |proxy, backend| {
        backend.kill().await;
        let began = Instant::now();

        assert_eq!(proxy.request("POST web", &[]).await.verdict(), (502, "connect_failed"));
        assert_eq!(began.elapsed().as_millis(), 60 + 120 + 180);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn silent_host_is_tried_four_times() {
    in_every_mode("", async |proxy, backend| {
        memory::silence(backend.address);
        let began = Instant::now();

        assert_eq!(proxy.request("GET web", &[]).await.verdict(), (504, "connect_timeout"));
        assert_eq!(began.elapsed().as_millis(), 4 * 3500 + 60 + 120 + 180);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn hanging_instance_meets_the_timeouts_of_request_and_attempt() {
    for (rule, attempts, elapsed_ms) in [
        ("timeout = '200ms'", 1, 200),
        ("retry = { timeout = '2s', backoff = '1s' }", 3, 8000),
        ("retry = { timeout = '2s', backoff = '1s' }\ntimeout = '4s'", 2, 4000),
    ] {
        in_every_mode(rule, async |proxy, backend| {
            let began = Instant::now();

            assert_eq!(proxy.request("GET web", &["X-Do: hold"]).await.verdict(), (504, "timeout"));
            assert_eq!(began.elapsed().as_millis(), elapsed_ms, "{rule}");
            assert_eq!(backend.requests(), attempts, "{rule}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn slow_upload_outlasts_the_timeout_and_a_stalled_one_does_not() {
    in_every_mode("timeout = '5s'", async |proxy, _backend| {
        let mut wire = proxy.connect();
        wire.begin("POST web", &["Content-Length: 10"]).await;
        for _ in 0..10 {
            sleep_secs(4).await;
            wire.write("x").await;
        }
        assert_eq!(wire.response().await.verdict(), OK);

        wire.begin("POST web", &["Content-Length: 10"]).await;
        assert_eq!(wire.send("x").await.verdict(), (408, "client_slow"));
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn silent_response_is_cut_and_does_not_look_whole() {
    in_every_mode("idle_timeout = '200ms'", async |proxy, _backend| {
        let began = Instant::now();
        let mut wire = proxy.connect();
        wire.begin("GET web", &["X-Do: events"]).await;

        assert!(wire.read().await.is_none());
        assert_eq!(began.elapsed().as_millis(), 200);
        assert_eq!(proxy.take_count("answer_cut"), 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn request_beyond_max_requests_is_refused_until_others_end() {
    in_every_mode("max_requests = 2", async |proxy, backend| {
        let mut held = [proxy.connect(), proxy.connect_from(OTHER_CLIENT)];
        for wire in &mut held {
            wire.begin("GET web", &["X-Do: hold"]).await;
        }
        until_idle().await;
        assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "backend_busy"));

        backend.release();
        for wire in &mut held {
            assert_eq!(wire.response().await.verdict(), OK);
        }
        assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn request_waits_for_a_draining_instance_and_leaves_a_removed_one() {
    let (mut proxy, leaving) = serve(Kind::Site, "");
    leaving.behave("hold");
    let mut wire = proxy.connect();
    wire.begin("GET web", &[]).await;
    until_idle().await;

    proxy.pools.get_mut("web").unwrap()[0].weight = 0;
    let staying = proxy.add_backend("web");
    sleep_secs(10).await;
    assert_eq!(staying.requests(), 0);

    proxy.pools.get_mut("web").unwrap().remove(0);
    proxy.apply();
    let removed = Instant::now();
    assert_eq!(wire.response().await.header("x-instance"), staying.id);
    assert!(removed.elapsed().as_millis() <= 500);
}
