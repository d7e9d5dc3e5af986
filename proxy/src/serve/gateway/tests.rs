//! The listeners of a Gateway in each protocol, and what only its routes can do.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::GatewayUpdate;
use overlay_routes::gateway::authorities;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;

use crate::serve::ListenerKind;
use crate::testing::{CLIENT, Kind, OK, Proxy, Wire, serve};
use crate::tls;

const PORT: u16 = 8443;

/// A self-signed certificate for `a.test` and `b.test`.
fn credential() -> Value {
    let pem = |label, der: &[u8]| format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der));
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new(["a.test".to_owned(), "b.test".to_owned()]).unwrap();
    let chain = pem("CERTIFICATE", params.self_signed(&key).unwrap().der());
    json!({ "origin": "secret", "chain": chain, "key": pem("PRIVATE KEY", &key.serialize_der()) })
}

fn plan(backend: Value) -> Option<String> {
    Some(json!({ "entries": [{ "backends": [backend] }] }).to_string())
}

/// Gives the Gateway a listener for each host, and routes them all to `web`.
fn listen(proxy: &mut Proxy, protocol: &str, hosts: &[&str], keys: &[&Value]) {
    let mut update = GatewayUpdate::default();
    let mut listeners = Vec::new();
    for &host in hosts {
        listeners.push(json!({ "name": host, "hostname": host, "port": PORT, "mode": protocol, "certificates": keys }));
        update.sites.push((host.to_owned(), host.to_owned(), plan(json!({ "pool": "web", "weight": 1 }))));
    }

    update.listeners = Some(json!(listeners).to_string());
    assert_eq!(proxy.update_gateway(update).first(), None);
}

fn set_route(proxy: &mut Proxy, host: &str, plan: Option<String>) -> Vec<String> {
    let sites = vec![("all".to_owned(), host.to_owned(), plan)];
    proxy.update_gateway(GatewayUpdate { sites, ..GatewayUpdate::default() })
}

async fn connect_tls(proxy: &Proxy, server_name: &'static str, credential: &Value) -> std::io::Result<Wire> {
    let trusted = authorities(credential["chain"].as_str().unwrap()).unwrap();
    let connector = TlsConnector::from(tls::for_servers(Some(&trusted), tls::HTTP1).unwrap());
    let plain = proxy.connect_to(ListenerKind::Gateway { port: PORT }, CLIENT);
    connector.connect(server_name.try_into().unwrap(), plain.0).await.map(Wire::new)
}

#[tokio::test(start_paused = true)]
async fn https_connection_serves_only_the_listener_that_it_was_made_for() {
    let (mut proxy, _backend) = serve(Kind::Gateway, "");
    let credential = credential();
    listen(&mut proxy, "https", &["a.test", "b.test"], &[&credential]);

    let mut wire = connect_tls(&proxy, "a.test", &credential).await.unwrap();
    assert_eq!(wire.request("GET a.test", &[]).await.echoed().header("x-forwarded-proto"), "https");
    assert_eq!(wire.request("GET b.test", &[]).await.verdict(), (421, "misdirected"));
    assert_eq!(wire.request("GET c.test", &[]).await.verdict(), (404, "no_site"));

    assert!(connect_tls(&proxy, "c.test", &credential).await.is_err());
    assert_eq!(proxy.take_count("no_certificate"), 1);
}

#[tokio::test(start_paused = true)]
async fn terminating_listener_passes_the_plain_bytes_on() {
    let (mut proxy, _backend) = serve(Kind::Gateway, "");
    let credential = credential();
    listen(&mut proxy, "terminate", &["a.test"], &[&credential]);

    let mut wire = connect_tls(&proxy, "a.test", &credential).await.unwrap();
    assert_eq!(wire.send("any bytes\r\n\r\n").await.body, b"any bytes\r\n\r\n");
}

#[tokio::test(start_paused = true)]
async fn tcp_listener_connects_to_a_live_instance_before_the_client_speaks() {
    let (mut proxy, backend) = serve(Kind::Gateway, "");
    proxy.add_backend("web").kill().await;
    listen(&mut proxy, "tcp", &["*"], &[]);

    for count in 1..=10 {
        let mut wire = proxy.connect_to(ListenerKind::Gateway { port: PORT }, CLIENT);
        assert!(!wire.is_closed().await);
        assert_eq!(backend.accepted_connections(), count);
        assert_eq!(wire.send("any bytes\r\n\r\n").await.body, b"any bytes\r\n\r\n");
    }
}

#[tokio::test(start_paused = true)]
async fn header_changes_of_a_backend_apply_each_in_its_direction() {
    let (mut proxy, _backend) = serve(Kind::Gateway, "");
    let backend = json!({
        "pool": "web",
        "weight": 1,
        "request_headers": { "set": { "x-side": "request" } },
        "response_headers": { "set": { "x-side": "response" } },
    });
    set_route(&mut proxy, "web", plan(backend));

    let response = proxy.request("GET web", &[]).await;
    assert_eq!(response.echoed().header("x-side"), "request");
    assert_eq!(response.header("x-side"), "response");
}

#[tokio::test(start_paused = true)]
async fn faulty_route_fails_its_requests_and_leaves_none_to_a_wider_name() {
    let (mut proxy, _backend) = serve(Kind::Gateway, "");
    proxy.define("*", "to = 'web'");

    set_route(&mut proxy, "web", plan(json!({ "weight": 1 })));
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (500, "no_backend"));

    let problems = set_route(&mut proxy, "web", Some("unreadable".to_owned()));
    assert!(problems[0].starts_with("a proxy cannot use the routes of web at all"), "{problems:?}");
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), (404, "no_rule"));

    assert!(set_route(&mut proxy, "web", None).is_empty());
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
}
