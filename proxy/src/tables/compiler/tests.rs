//! The end of instances, and their shares.

use overlay_control::api::{FormerInstance, ProxyTables, SiteText, pool_key};
use overlay_routes::closed;

use super::TablesCompiler;
use crate::testing::{Backend, Kind, OK, Proxy, Wire, serve, sleep_secs, until_idle};

const ENDED: (u16, &str) = (502, "backend_closed");

async fn held_request(proxy: &Proxy) -> Wire {
    let mut wire = proxy.connect();
    wire.begin("POST web", &["X-Do: hold"]).await;
    until_idle().await;
    wire
}

async fn assert_verdict(mut held: Wire, backend: &Backend, verdict: (u16, &str)) {
    sleep_secs(1).await;
    backend.release();
    assert_eq!(held.response().await.verdict(), verdict);
}

#[tokio::test(start_paused = true)]
async fn instance_that_leaves_its_pool_has_ended_except_in_kubernetes() {
    for (kind, verdict) in [(Kind::Site, ENDED), (Kind::Mesh, ENDED), (Kind::Gateway, OK)] {
        let (mut proxy, backend) = serve(kind, "");
        let held = held_request(&proxy).await;

        proxy.pools.insert("web".to_owned(), Vec::new());
        proxy.apply();
        assert_verdict(held, &backend, verdict).await;
    }
}

#[tokio::test(start_paused = true)]
async fn instance_that_leaves_its_pool_alive_keeps_its_requests() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, backend) = serve(kind, "");
        let held = held_request(&proxy).await;

        let instance = proxy.pools.get_mut("web").unwrap().remove(0);
        proxy.former = vec![FormerInstance { instance, has_ended: false, may_be_running: true }];
        proxy.apply();
        assert_verdict(held, &backend, OK).await;
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_outlasts_its_site_ends_only_with_its_instance() {
    for kind in [Kind::Site, Kind::Mesh] {
        for (has_ended, verdict) in [(false, OK), (true, ENDED)] {
            let (mut proxy, backend) = serve(kind, "");
            let held = held_request(&proxy).await;

            let instance = proxy.pools.remove("web").unwrap().remove(0);
            proxy.define("web", "to = 'other'");
            sleep_secs(11).await;
            proxy.sweep().await;

            proxy.former = vec![FormerInstance { instance, has_ended, may_be_running: false }];
            proxy.apply();
            assert_verdict(held, &backend, verdict).await;
        }
    }
}

/// Ends the instance of `web` while its host is up, as a failed check does.
fn end_running_instance(proxy: &mut Proxy) {
    let instance = proxy.pools.get_mut("web").unwrap().remove(0);
    proxy.former = vec![FormerInstance { instance, has_ended: true, may_be_running: true }];
    proxy.apply();
}

#[tokio::test(start_paused = true)]
async fn response_of_an_ended_instance_is_cut_only_by_a_limit_or_a_long_silence() {
    for kind in [Kind::Site, Kind::Mesh] {
        for (keys, pause_secs, goes_on) in [("", 20, true), ("", 40, false), ("drain_timeout = '5s'", 20, false)] {
            let (mut proxy, backend) = serve(kind, keys);
            let held = held_request(&proxy).await;
            let mut events = proxy.connect();
            events.begin("GET web", &["X-Do: events"]).await;
            events.read_head().await.unwrap();
            events.read_chunk().await.unwrap();

            end_running_instance(&mut proxy);
            sleep_secs(pause_secs).await;
            assert_verdict(held, &backend, if goes_on { OK } else { ENDED }).await;
            assert_eq!(events.read_chunk().await.is_some(), goes_on, "{keys} {pause_secs}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn websocket_that_flows_outlasts_its_instance_unless_there_is_a_limit() {
    const UPGRADE: [&str; 4] = [
        "Connection: upgrade",
        "Upgrade: websocket",
        "Sec-WebSocket-Version: 13",
        "Sec-WebSocket-Key: YWFhYWFhYWFhYWFhYWFhYQ==",
    ];

    for (keys, echoes) in [("", 10), ("drain_timeout = '45s'", 2)] {
        let (mut proxy, _backend) = serve(Kind::Site, keys);
        let mut wire = proxy.connect();
        wire.begin("GET web", &UPGRADE).await;
        assert_eq!(wire.read_head().await.unwrap().status(), 101);
        end_running_instance(&mut proxy);

        for _ in 0..echoes {
            sleep_secs(20).await;
            wire.write("a").await;
            assert_eq!(wire.read_bytes(1).await.unwrap(), b"a");
        }
        let last = tokio::time::Instant::now();
        assert_eq!(wire.read_bytes(1).await, None);
        assert_eq!(last.elapsed().as_secs_f32().round(), if keys.is_empty() { 35.0 } else { 5.0 });
    }
}

#[tokio::test(start_paused = true)]
async fn instance_without_a_share_gets_requests_only_when_the_other_fails() {
    for kind in [Kind::Site, Kind::Mesh] {
        let (mut proxy, near) = serve(kind, "");
        proxy.shares.insert(pool_key(&"web", ""), [(near.address, 2)].into());
        let far = proxy.add_backend("web");

        for expected in [near, far] {
            for _ in 0..20 {
                assert_eq!(proxy.request("POST web", &[]).await.header("x-instance"), expected.id);
            }
            expected.kill().await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn site_of_a_later_release_is_closed_and_a_stand_in_is_ignored() {
    let (proxy, _backend) = serve(Kind::Site, "");
    for (text, status) in [(r#"{"respond":204}"#, 204), (r#"{"respond":204,"later_guard":true}"#, 403)] {
        let texts = [text.to_owned(), closed::closed(text)];
        let sites = texts.map(|text| SiteText { name: "web".to_owned(), text, scope: String::new() });
        let snapshot = ProxyTables { sites: Some(sites.into()), domain: "inner".to_owned(), ..ProxyTables::default() };

        let tables = TablesCompiler::default().compile(snapshot, &proxy.shared.tables.load(), 0);
        proxy.shared.activate(tables.into());
        assert_eq!(proxy.request("GET web", &[]).await.status(), status);
    }
}
