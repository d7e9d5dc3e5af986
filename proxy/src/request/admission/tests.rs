//! Lists of visitors, and new guards on open connections.

use overlay_control::api::DeviceGroup;
use overlay_routes::rewrite::Scheme;
use tokio_rustls::TlsConnector;

use crate::request::ClientNetwork;
use crate::serve::ListenerKind;
use crate::testing::{CLIENT, Kind, OK, OTHER_CLIENT, Proxy, Wire, serve, until_idle};
use crate::tls;

const WEBSOCKET: [&str; 2] = ["Connection: Upgrade", "Upgrade: websocket"];
const NO_SITE: (u16, &str) = (404, "no_site");
const PHONE: &str = "10.42.1.7";
const LAPTOP: &str = "10.42.1.8";
const LOGIN: &str = "basic_auth = 'ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g='";
const PASSWORD: &str = "Authorization: Basic YW5uOnBhc3N3b3Jk";

fn inside(proxy: &Proxy, client: &str) -> Wire {
    proxy.connect_to(ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Overlay }, client)
}

/// Adds two devices that may call no instance, and lists the phone by its name.
fn add_devices(proxy: &mut Proxy) {
    let addresses = [PHONE, LAPTOP].map(|address| address.parse().unwrap());
    proxy.devices = vec![DeviceGroup { addresses: addresses.into(), ..DeviceGroup::default() }];
    proxy.listed.members.insert("device:phone".parse().unwrap(), [addresses[0]].into());
    proxy.apply();
}

async fn is_open(tunnel: &mut Wire) -> bool {
    until_idle().await;
    let _ = tokio::io::AsyncWriteExt::write_all(&mut tunnel.0, b"ping").await;
    tunnel.read_bytes(4).await.is_some()
}

#[tokio::test(start_paused = true)]
async fn list_admits_its_visitors_to_its_own_site_and_nobody_to_a_wider_one() {
    let (mut proxy, backend) = serve(Kind::Site, &format!("visitors = ['{CLIENT}', '10.0.0.0/8', 'device:phone']"));
    proxy.define("*", "to = 'web'");
    add_devices(&mut proxy);

    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    assert_eq!(proxy.connect_from(OTHER_CLIENT).request("GET web", &[]).await.verdict(), NO_SITE);
    assert_eq!(inside(&proxy, PHONE).request("GET web", &[]).await.verdict(), OK);
    assert_eq!(inside(&proxy, PHONE).request("GET other", &[]).await.verdict(), (403, "source_denied"));
    assert_eq!(inside(&proxy, LAPTOP).request("GET web", &[]).await.verdict(), NO_SITE, "no range has a device");

    let mut tunnel = inside(&proxy, PHONE);
    assert_eq!(tunnel.request("GET web", &WEBSOCKET).await.status(), 101);
    proxy.listed.denied.insert(PHONE.parse().unwrap(), [backend.address].into());
    proxy.apply();
    assert_eq!(inside(&proxy, PHONE).request("GET web", &[]).await.verdict(), (403, "source_denied"));
    assert!(!is_open(&mut tunnel).await);

    let (mut proxy, _backend) = serve(Kind::Site, "visitors = 'devices'\nprivate = true");
    proxy.define("*", "to = 'web'");
    assert_eq!(proxy.request("GET web", &[]).await.verdict(), NO_SITE, "one more guard opens nothing");
}

#[tokio::test(start_paused = true)]
async fn list_on_a_path_refuses_only_there_and_costs_its_devices_no_other_path() {
    let (mut proxy, _backend) = serve(Kind::Site, "[[rule]]\npath = '/admin'\nvisitors = 'device:phone'");
    add_devices(&mut proxy);

    assert_eq!(proxy.request("GET web", &[]).await.verdict(), OK);
    assert_eq!(proxy.request("GET web/admin", &[]).await.verdict(), (403, "source_denied"));
    assert_eq!(proxy.request("GET web/ADMIN", &[]).await.verdict(), (400, "bad_path"));
    for request in ["GET web", "GET web/admin"] {
        assert_eq!(inside(&proxy, PHONE).request(request, &[]).await.verdict(), OK);
        assert_eq!(inside(&proxy, LAPTOP).request(request, &[]).await.verdict(), (403, "source_denied"));
    }
}

#[tokio::test(start_paused = true)]
async fn private_site_admits_only_the_containers_that_may_call_its_instances() {
    let (mut proxy, backend) = serve(Kind::Site, "private = true");
    let ranges = [("10.42.1.0", Some(0)), ("10.42.2.0", Some(1)), ("10.43.0.0", None)];
    proxy.listed.containers.ranges = ranges.map(|(first, set)| (first.parse().unwrap(), set)).into();
    proxy.listed.containers.callable = vec![[backend.address].into(), [].into()];
    proxy.apply();

    assert_eq!(inside(&proxy, "10.42.1.9").request("GET web", &[]).await.verdict(), OK);
    assert_eq!(inside(&proxy, "10.42.2.9").request("GET web", &[]).await.verdict(), (403, "source_denied"));
}

#[tokio::test(start_paused = true)]
async fn forwarded_address_is_no_device_and_private_overrules_the_list() {
    let (mut proxy, _backend) = serve(Kind::Site, "visitors = ['198.51.100.0/24', 'device:phone']");
    proxy.configure(&format!("trusted = '{CLIENT}'"));
    add_devices(&mut proxy);
    for (client, verdict) in [("198.51.100.9", OK), (PHONE, NO_SITE), ("203.0.113.9", NO_SITE)] {
        assert_eq!(proxy.request("GET web", &[&format!("X-Forwarded-For: {client}")]).await.verdict(), verdict);
    }

    proxy.define("web", "to = 'web'\nprivate = true\nvisitors = ['198.51.100.0/24', 'device:phone']");
    assert_eq!(proxy.connect_from("198.51.100.9").request("GET web", &[]).await.verdict(), NO_SITE);
    assert_eq!(inside(&proxy, PHONE).request("GET web", &[]).await.verdict(), (403, "source_denied"));
}

#[tokio::test(start_paused = true)]
async fn new_guard_cuts_the_tunnels_and_streams_that_it_would_refuse_and_no_others() {
    let second_user = LOGIN.replace("= '", "= ['bob:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=', '") + "]";
    for (before, after, stays) in [
        ("", "private = true", false),
        ("", "visitors = 'devices'", false),
        ("", "sources = '10.0.0.0/8'", false),
        ("", LOGIN, false),
        ("", "[[rule]]\npath = '/live'\ndeny_sources = '192.0.2.0/24'", false),
        ("", "[[rule]]\npath = '/live'\nrespond = 404", false),
        (&second_user, LOGIN, false),
        (LOGIN, &second_user, true),
        ("", "visitors = '192.0.2.0/24'", true),
        ("", "[[rule]]\npath = '/admin'\nsources = '10.0.0.0/8'", true),
        ("", &format!("{LOGIN}\nskip_login = '{CLIENT}'"), true),
    ] {
        let (mut proxy, backend) = serve(Kind::Site, before);
        proxy.define("*", "to = 'web'");
        let mut tunnel = proxy.connect();
        assert_eq!(tunnel.request("GET web/live", &[WEBSOCKET[0], WEBSOCKET[1], PASSWORD]).await.status(), 101);
        let mut events = proxy.connect();
        events.begin("GET web/live", &["X-Do: events", PASSWORD]).await;
        events.read_head().await.unwrap();
        events.read_chunk().await.unwrap();

        proxy.define("web", &format!("to = 'web'\n{after}"));
        assert_eq!(is_open(&mut tunnel).await, stays, "{after}");
        backend.release();
        assert_eq!(events.read_chunk().await.is_some(), stays, "{after}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_connections_of_a_browser_end_when_a_site_is_hidden_from_it() {
    let (mut proxy, _backend) = serve(Kind::Site, "");
    proxy.define("other", "to = 'web'");
    let mut plain = proxy.connect();
    let mut unrelated = proxy.connect();
    assert_eq!(plain.request("GET web", &[]).await.verdict(), OK);
    assert_eq!(unrelated.request("GET other", &[]).await.verdict(), OK);

    proxy.define("web", "to = 'web'\nvisitors = 'devices'");
    until_idle().await;
    assert_eq!(proxy.shared.clients.open_connections().len(), 1);

    // Over HTTP/2, a connection for one name may have served another.
    let last = unrelated.request("GET other", &[]).await;
    assert_eq!((last.verdict(), last.header("connection")), (OK, "close"));
}

#[tokio::test(start_paused = true)]
async fn passed_through_connection_takes_no_request_after_a_new_guard() {
    for (guard, stays) in
        [("private = true", false), ("visitors = 'devices'", false), ("visitors = '192.0.2.0/24'", true)]
    {
        let (mut proxy, _backend) = serve(Kind::Site, "passthrough = true");
        let raw = proxy.connect_to(ListenerKind::Site { scheme: Scheme::Https, network: ClientNetwork::Host }, CLIENT);
        let connector = TlsConnector::from(tls::for_any_server(tls::HTTP1));
        let mut wire = Wire::new(connector.connect("web".try_into().unwrap(), raw.0).await.unwrap());
        assert_eq!(wire.request("GET web", &[]).await.verdict(), OK);

        proxy.define("web", &format!("to = 'web'\npassthrough = true\n{guard}"));
        until_idle().await;
        assert_eq!(proxy.shared.clients.open_connections().len(), usize::from(stays), "{guard}");
    }
}
