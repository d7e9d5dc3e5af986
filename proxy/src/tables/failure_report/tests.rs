//! The failures that are reported, and how they end.

use overlay_control::api::UpstreamFailure;
use overlay_wire::mesh::MeshSide;

use super::FailureReport;
use crate::clock::now_ms;
use crate::testing::{CLIENT, Kind, OK, Proxy, in_every_mode, serve, sleep_secs};

fn failures(proxy: &Proxy) -> Vec<UpstreamFailure> {
    let tables = proxy.shared.tables.load();
    let report = match proxy.kind {
        Kind::Site => FailureReport::of_sites(&tables, now_ms()),
        Kind::Gateway => FailureReport::of_gateway(&tables, now_ms()),
        Kind::Mesh => FailureReport::of_mesh(&tables, &proxy.shared.tickets.local_pools.sweep(now_ms()), now_ms()),
    };

    assert_eq!(report.problems.len(), report.failures.len());
    report.failures
}

async fn cause_invalid_response(proxy: &Proxy) {
    proxy.request("GET web", &["X-Do: garbage"]).await;

    let failure = failures(proxy).pop().unwrap();
    assert_eq!(failure.reason, "backend_invalid");
    assert_eq!(Some(failure.cause), proxy.last_logged().await.cause);
}

#[tokio::test(start_paused = true)]
async fn invalid_response_shows_at_once_and_ends_with_success_time_or_new_settings() {
    in_every_mode("", async |mut proxy, _backend| {
        cause_invalid_response(&proxy).await;
        proxy.request("GET web", &[]).await;
        assert_eq!(failures(&proxy), []);

        cause_invalid_response(&proxy).await;
        sleep_secs(300).await;
        assert_eq!(failures(&proxy), []);

        cause_invalid_response(&proxy).await;
        proxy.define("web", "to = 'web'\nprotocol = 'http2'");
        assert_eq!(failures(&proxy), []);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn closed_connections_and_timeouts_show_from_the_third_in_a_row() {
    for behaviour in ["close", "hold"] {
        in_every_mode("timeout = '1s'", async |proxy, backend| {
            backend.behave(behaviour);
            for expected in [0, 0, 1] {
                proxy.request("POST web", &[]).await;
                assert_eq!(failures(&proxy).len(), expected, "{behaviour}");
                sleep_secs(1).await;
            }
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn refused_connections_show_except_in_the_mesh() {
    in_every_mode("", async |mut proxy, backend| {
        backend.kill().await;
        proxy.request("GET web", &[]).await;
        if proxy.kind == Kind::Mesh {
            assert_eq!(failures(&proxy), []);
            return;
        }

        assert!(!failures(&proxy)[0].is_bypassed);
        proxy.add_backend("web");
        assert!(failures(&proxy)[0].is_bypassed);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn failed_handshake_of_one_rule_outlasts_the_success_of_another() {
    let (proxy, _backend) = serve(Kind::Site, "[[rule]]\npath = '/tls'\ntls.name = 'box.test'\n[[rule]]\npath = '/'");
    assert_eq!(proxy.request("GET web/tls", &[]).await.verdict(), (502, "backend_tls"));
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);

    let failure = failures(&proxy).pop().unwrap();
    assert_eq!(failure.reason, "backend_tls");
    assert_eq!(failure.rules, [0]);
}

#[tokio::test(start_paused = true)]
async fn failure_on_the_servers_side_outlasts_its_ticket() {
    let (mut proxy, backend) = serve(Kind::Mesh, "");

    for (behaviour, expected) in [("garbage", 1), ("200", 0)] {
        backend.behave(behaviour);
        proxy.connect_by_ticket(MeshSide::Server, CLIENT, backend.address, Vec::new()).request("GET web", &[]).await;
        sleep_secs(10).await;
        proxy.sweep().await;
        assert_eq!(failures(&proxy).len(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn login_that_answers_with_server_errors_shows_from_the_third_until_it_decides_again() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, _backend) = serve(kind, "forward_auth = { to = 'auth', path = '/' }");
        let auth = proxy.add_backend("auth");

        auth.behave("500");
        for _ in 0..3 {
            assert_eq!(failures(&proxy), []);
            proxy.request("GET web", &[]).await;
            sleep_secs(1).await;
        }
        let failure = failures(&proxy).pop().unwrap();
        assert_eq!((&*failure.service, &*failure.reason), ("auth", "auth_unavailable"));

        auth.behave("403");
        proxy.request("GET web", &[]).await;
        assert_eq!(failures(&proxy), []);
    }
}
