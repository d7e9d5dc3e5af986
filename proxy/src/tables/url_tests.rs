//! Sites that lead to URLs.

use overlay_routes::backend_url::SERVER_ID;

use super::FailureReport;
use crate::clock::now_ms;
use crate::testing::{Backend, Kind, OK, Proxy, sleep_secs, until_idle};

const URL: &str = "http://nas.lan:5000";

fn serve_at(addresses: usize, keys: &str) -> (Proxy, Vec<Backend>) {
    let mut proxy = Proxy::start(Kind::Site);
    let servers = (0..addresses).map(|_| proxy.add_backend(URL)).collect();
    for instance in proxy.pools.values_mut().flatten() {
        instance.id = SERVER_ID.to_owned();
    }

    proxy.define("nas", &format!("to = '{URL}'\n{keys}"));
    (proxy, servers)
}

#[tokio::test(start_paused = true)]
async fn one_live_address_among_many_serves_without_a_problem() {
    let (proxy, servers) = serve_at(16, "");
    for server in &servers[1..] {
        server.kill().await;
    }

    for _ in 0..20 {
        assert_eq!(proxy.request("POST nas", &[]).await.verdict(), OK);
        sleep_secs(1).await;
    }
    assert_eq!(FailureReport::of_sites(&proxy.shared.tables.load(), now_ms()).problems, []);
}

#[tokio::test(start_paused = true)]
async fn request_outlasts_a_change_of_the_address() {
    let (mut proxy, servers) = serve_at(1, "");
    let mut client = proxy.connect();
    client.begin("POST nas", &["X-Do: hold"]).await;
    until_idle().await;

    proxy.pools.insert(URL.to_owned(), Vec::new());
    let moved = proxy.add_backend(URL);
    assert_eq!(proxy.request("GET nas", &[]).await.verdict(), OK);
    assert_eq!(moved.requests(), 1);

    servers[0].release();
    assert_eq!(client.response().await.verdict(), OK);
}

#[tokio::test(start_paused = true)]
async fn authentication_gets_its_own_host_and_the_others_get_the_clients() {
    let keys = "forward_auth = { to = 'http://auth.lan:81', path = '/' }\nmirror.to = 'http://copy.lan'";
    let (mut proxy, servers) = serve_at(1, keys);
    let auth = proxy.add_backend("http://auth.lan:81");
    let mirror = proxy.add_backend("http://copy.lan");

    assert_eq!(proxy.request("GET nas", &[]).await.verdict(), OK);
    until_idle().await;
    for (server, host) in [(&auth, "auth.lan:81"), (&servers[0], "nas"), (&mirror, "nas")] {
        assert_eq!(server.last_request().header("host"), host);
    }
}

#[tokio::test(start_paused = true)]
async fn request_that_keeps_coming_back_is_stopped() {
    let (proxy, servers) = serve_at(1, "");

    let mut marks = "other".to_owned();
    for status in [200, 200, 200, 200, 502] {
        assert_eq!(proxy.request("GET nas", &[&format!("CDN-Loop: {marks}")]).await.status(), status);
        marks = servers[0].last_request().headers("cdn-loop").join(", ");
    }
}

#[tokio::test(start_paused = true)]
async fn appliance_gets_its_own_host_and_its_redirects_lead_back_through_the_proxy() {
    let (proxy, servers) = serve_at(1, "rewrite = { host_from_url = true, location = true }");
    for own in [URL.to_owned(), format!("http://{}", servers[0].address)] {
        let response = proxy.request("GET nas", &[&format!("X-Respond: Location: {own}/login")]).await;
        assert_eq!(response.echoed().header("host"), "nas.lan:5000");
        assert_eq!(response.header("location"), "http://nas/login");
    }
}
