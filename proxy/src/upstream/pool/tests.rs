//! The reuse and expiry of connections, and the ejection of instances.

use std::time::Duration;

use crate::socket::memory;
use crate::testing::{Backend, Kind, OK, OTHER_CLIENT, Proxy, in_every_mode, serve, sleep_secs, until_idle};

/// Sends requests that are never retried once received, and returns how many have failed.
async fn count_failures(proxy: &Proxy, requests: usize) -> usize {
    let mut wire = proxy.connect();
    let mut failures = 0;
    for _ in 0..requests {
        if wire.request("POST web", &[]).await.verdict() != OK {
            failures += 1;
        }
    }
    failures
}

#[tokio::test(start_paused = true)]
async fn connection_is_reused_across_changes_until_it_has_been_idle_for_three_seconds() {
    in_every_mode("", async |mut proxy, backend| {
        proxy.request("GET web", &[]).await;
        proxy.define("web", "to = 'web'\ncompress = true");
        sleep_secs(2).await;
        proxy.request("GET web", &[]).await;
        assert_eq!(backend.accepted_connections(), 1);

        sleep_secs(3).await;
        proxy.request("GET web", &[]).await;
        assert_eq!(backend.accepted_connections(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn sweep_closes_only_expired_connections() {
    for (rule, idle_seconds) in [("protocol = 'http1'", 3), ("protocol = 'http2'", 60)] {
        in_every_mode(rule, async |mut proxy, backend| {
            let mut wire = proxy.connect();
            assert_eq!(wire.request("GET web", &[]).await.verdict(), OK);

            sleep_secs(idle_seconds - 1).await;
            proxy.sweep().await;
            assert_eq!(backend.closed_connections(), 0, "{rule}");

            sleep_secs(1).await;
            proxy.sweep().await;
            assert_eq!(backend.closed_connections(), 1, "{rule}");
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn clients_share_connections_except_in_the_mesh() {
    in_every_mode("", async |proxy, backend| {
        proxy.request("GET web", &[]).await;
        proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await;

        assert_eq!(backend.accepted_connections(), if proxy.kind == Kind::Mesh { 2 } else { 1 });
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn http2_connection_carries_a_hundred_requests_at_once() {
    for (requests, connections) in [(100, 1), (101, 2)] {
        let (proxy, backend) = serve(Kind::Site, "protocol = 'http2'");
        let mut clients: Vec<_> = (0..requests).map(|_| proxy.connect()).collect();
        for wire in &mut clients {
            wire.begin("GET web/a", &["X-Do: hold"]).await;
        }
        until_idle().await;
        assert_eq!(backend.accepted_connections(), connections);

        backend.release();
        for wire in &mut clients {
            assert_eq!(wire.response().await.body, b"http://web/a");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn killed_instance_fails_no_request() {
    in_every_mode("", async |mut proxy, backend| {
        proxy.add_backend("web");
        assert_eq!(count_failures(&proxy, 30).await, 0);
        assert!(backend.requests() > 0);

        backend.kill().await;
        assert_eq!(count_failures(&proxy, 30).await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn five_failures_eject_an_instance_for_five_seconds() {
    in_every_mode("", async |mut proxy, failing| {
        failing.behave("500");
        count_failures(&proxy, 10).await;
        failing.behave("503");
        count_failures(&proxy, 4).await;
        assert_eq!(proxy.take_count("ejection"), 0);
        count_failures(&proxy, 1).await;
        assert_eq!(proxy.take_count("ejection"), 1);

        proxy.add_backend("web");
        sleep_secs(4).await;
        assert_eq!(count_failures(&proxy, 30).await, 0);

        // Its first failure after that ejects it again.
        sleep_secs(1).await;
        assert_eq!(count_failures(&proxy, 30).await, 1);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn unreachable_service_opens_the_circuit_until_a_probe_succeeds() {
    in_every_mode("", async |proxy, backend| {
        backend.kill().await;
        for _ in 0..3 {
            assert_eq!(proxy.request("GET web", &[]).await.verdict(), (502, "connect_failed"));
        }

        let _restarted = Backend::start(backend.address, backend.id);
        assert_eq!(proxy.request("GET web", &[]).await.verdict(), (503, "circuit_open"));

        sleep_secs(1).await;
        assert_eq!(count_failures(&proxy, 3).await, 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn login_on_a_connection_stays_with_its_client() {
    let (mut proxy, first) = serve(Kind::Site, "cache = true");
    for backend in [first, proxy.add_backend("web")] {
        backend.set_script(|history| {
            let user: String = history.iter().map(|request| request.header("authorization")).collect();
            if user.is_empty() {
                return "401 No\r\nWWW-Authenticate: NTLM".to_owned();
            }
            format!("200 OK\r\nCache-Control: max-age=60\r\nX-User: {user}")
        });
    }

    for login in ["NTLM YW5u", "negotiate Ym9i", "Basic ZXZl"] {
        let mut user = proxy.connect();
        assert_eq!(user.request("GET web", &[&format!("Authorization: {login}")]).await.verdict(), OK);
        for _ in 0..20 {
            assert_eq!(proxy.request("GET web", &[]).await.status(), 401, "{login}");
            assert_eq!(user.request("GET web", &[]).await.header("x-user"), login);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn silence_opens_the_circuit_only_when_it_outlasts_a_restart() {
    for (silent_seconds, opens) in [(8, false), (30, true)] {
        in_every_mode("", async |proxy, backend| {
            memory::silence(backend.address);
            let mut clients = Vec::new();
            for _ in 0..silent_seconds * 4 {
                let mut wire = proxy.connect();
                wire.begin("POST web", &[]).await;
                clients.push(wire);
                tokio::time::sleep(Duration::from_millis(250)).await;
            }

            let mut has_opened = false;
            for mut wire in clients {
                has_opened |= wire.response().await.verdict() == (503, "circuit_open");
            }
            assert_eq!(has_opened, opens, "after {silent_seconds} s");
        })
        .await;
    }
}
