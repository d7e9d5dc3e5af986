//! The policy on the server's side, and tickets and services that come and go.

use overlay_wire::mesh::MeshSide;
use overlay_wire::policy::{FilterAction, RequestCheck};

use crate::serve::ListenerKind;
use crate::testing::{CLIENT, Kind, OK, Proxy, serve, sleep_secs};

fn deny(requests: &str) -> RequestCheck {
    RequestCheck {
        by: "rule 1".to_owned(),
        action: FilterAction::Deny,
        requests: Some(requests.parse().unwrap()),
        is_audited: false,
    }
}

#[tokio::test(start_paused = true)]
async fn denied_request_reaches_no_backend_in_any_spelling() {
    let (proxy, backend) = serve(Kind::Mesh, "");
    let mut wire = proxy.connect_by_ticket(MeshSide::Server, CLIENT, backend.address, vec![deny("any /admin")]);

    for line in ["GET web/admin", "GET web//ADMIN", "GET web/items/%2e%2e/admin"] {
        assert_eq!(wire.request(line, &[]).await.verdict(), (403, "request_denied"), "{line}");
    }
    assert_eq!(proxy.last_logged().await.refused_by.unwrap(), "rule 1");
    assert_eq!(backend.requests(), 0);

    let seen = wire.request("GET web/items", &["X_Original_Url: /admin"]).await.echoed();
    assert_eq!(seen.head.to_lowercase(), "get /items http/1.1\r\nhost: web");
}

#[tokio::test(start_paused = true)]
async fn rule_on_audit_or_without_paths_leaves_the_request_alone() {
    let audited = RequestCheck { is_audited: true, ..deny("GET /admin") };
    let allow_all = RequestCheck { action: FilterAction::Allow, ..deny("any") };

    for check in [audited, allow_all, deny("DELETE")] {
        let (proxy, backend) = serve(Kind::Mesh, "");
        let mut wire = proxy.connect_by_ticket(MeshSide::Server, CLIENT, backend.address, vec![check]);

        for path in ["/api/queues/%2f/q", "/admin/..//a", "/100%", "/../a"] {
            let request = format!("GET {path} HTTP/1.1\r\nhost: A,b\r\nx-original-url: /a");
            assert_eq!(wire.send(format!("{request}\r\n\r\n")).await.echoed().head, request);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn new_policy_applies_to_an_open_connection() {
    let (proxy, backend) = serve(Kind::Mesh, "");
    let mut wire = proxy.connect_by_ticket(MeshSide::Server, CLIENT, backend.address, vec![deny("DELETE")]);
    assert_eq!(wire.request("POST web", &[]).await.verdict(), OK);

    for info in proxy.tickets.lock().values_mut() {
        info.checks = vec![deny("POST")];
    }
    proxy.shared.tickets.note_new_filter();
    assert_eq!(wire.request("POST web", &[]).await.verdict(), (403, "request_denied"));

    proxy.tickets.lock().clear();
    proxy.shared.tickets.note_new_filter();
    assert_eq!(wire.request("GET web", &[]).await.verdict(), (503, "not_in_mesh"));
    assert!(wire.is_closed().await);
}

#[tokio::test(start_paused = true)]
async fn connection_without_a_valid_ticket_is_closed() {
    let (proxy, _backend) = serve(Kind::Mesh, "");
    let unknown = MeshSide::Client.ticket(CLIENT.parse().unwrap(), 7).to_string();

    assert!(proxy.connect_to(ListenerKind::Mesh, CLIENT).is_closed().await);
    assert!(proxy.connect_to(ListenerKind::Mesh, &unknown).is_closed().await);
    assert!(!proxy.connect().is_closed().await);
}

#[tokio::test(start_paused = true)]
async fn connection_waits_for_a_new_service_and_ends_with_it() {
    let mut proxy = Proxy::start(Kind::Mesh);
    proxy.add_backend("web");
    let mut wire = proxy.connect();

    wire.begin("GET web", &[]).await;
    sleep_secs(2).await;
    proxy.define("web", "");
    assert_eq!(wire.response().await.verdict(), OK);

    proxy.definitions.clear();
    proxy.apply();
    assert_eq!(wire.request("GET web", &[]).await.verdict(), (503, "not_in_mesh"));
    assert!(wire.is_closed().await);
}
