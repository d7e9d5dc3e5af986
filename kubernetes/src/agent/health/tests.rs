//! The health checks over real connections on loopback, beside mocks of kube-proxy and of other programs.

use std::net::SocketAddr;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use overlay_control::api::KubernetesStatus;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;

use super::*;
use crate::tables::RecordUpdate;
use crate::tables::tests::{balanced, one, slice, store};

struct Bed {
    ports: KubeProxyPorts,
    /// The `healthCheckNodePort` of `shop/web`.
    port: u16,
    state: AgentState,
    /// They keep the kernel from giving the ports to other tests.
    _reserved: [socket2::Socket; 3],
}

impl Bed {
    /// A node whose overlayd has the tables, and which serves NodePorts at 127.0.0.1.
    fn new() -> Self {
        let reserved = [0; 3].map(|any| server::bind(any, server::PortSharing::Exclusive).unwrap());
        let [metrics, node_health, port] =
            reserved.each_ref().map(|it| it.local_addr().unwrap().as_socket().unwrap().port());
        let mut store = store(&[balanced("web", "10.96.0.5", port)], &[]);
        store.declare_node_port_ranges(&["127.0.0.1/32".parse().unwrap()]);
        let state = AgentState { store: Mutex::new(store), ..AgentState::default() };
        state.daemon.send_replace(Some(Ok(KubernetesStatus { services: 1, ..KubernetesStatus::default() })));
        Self { ports: KubeProxyPorts { metrics, node_health }, port, state, _reserved: reserved }
    }

    async fn run(&self, test: impl Future<Output = ()>) {
        tokio::select! {
            never = run(self.ports, &self.state) => match never {},
            () = test => {}
        }
    }
}

async fn until(what: &str, condition: impl AsyncFn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(30);
    while !condition().await {
        assert!(Instant::now() < deadline, "not seen: {what}");
        sleep(Duration::from_millis(10)).await;
    }
}

/// The answer to a request; empty if there is none.
async fn send(place: impl Into<SocketAddr>, request: &str) -> String {
    let mut answer = String::new();
    if let Ok(mut stream) = TcpStream::connect(place.into()).await {
        let _ = stream.write_all(request.as_bytes()).await;
        let _ = stream.read_to_string(&mut answer).await;
    }
    answer
}

async fn get(port: u16, path: &str) -> String {
    send(([127, 0, 0, 1], port), &format!("GET {path} HTTP/1.1\r\nHost: n1\r\n\r\n")).await
}

async fn until_status(port: u16, path: &str, status: u16) -> String {
    let start = format!("HTTP/1.1 {status} ");
    until(&format!("{status} at {path}"), async || get(port, path).await.starts_with(&start)).await;
    get(port, path).await
}

/// Another program, which gives every request the same answer.
async fn occupy(port: u16, body: &'static str) -> JoinHandle<()> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let _ = stream.read(&mut [0; 1024]).await;
            let _ = stream.write_all(format!("HTTP/1.0 200 OK\r\n\r\n{body}").as_bytes()).await;
        }
    })
}

#[tokio::test]
async fn service_is_healthy_while_it_has_an_endpoint_here_and_overlayd_has_the_tables() {
    let bed = Bed::new();
    bed.run(async {
        assert!(until_status(bed.port, "/", 503).await.contains("X-Load-Balancing-Endpoint-Weight: 0\r\n"));
        let mut endpoints = slice("web", &["10.42.0.5"]);
        endpoints["endpoints"][0]["nodeName"] = json!("n1");
        bed.state.change(|store| store.update_slices(one::<EndpointSlice>(&endpoints)));
        let answer = until_status(bed.port, "/healthz", 200).await;
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.contains("Weight: 1\r\n") && head.contains(&format!("Content-Length: {}\r\n", body.len())));
        let expected =
            json!({"service": {"namespace": "shop", "name": "web"}, "localEndpoints": 1, "serviceProxyHealthy": true});
        assert_eq!(serde_json::from_str::<Value>(body).unwrap(), expected);
        bed.state.daemon.send_replace(None);
        until_status(bed.port, "/", 503).await;
        until_status(bed.ports.node_health, "/livez", 503).await;
        bed.state.change(|store| store.update_services(RecordUpdate::One("shop/web".to_owned(), None)));
        until("the port's release", async || !kube_proxy::is_taken(bed.port)).await;
    })
    .await;
}

#[tokio::test]
async fn agents_of_two_pods_share_a_port_and_keep_it_from_others() {
    let bed = Bed::new();
    let mut servers = [(); 2].map(|()| HealthServer::new(Arc::default(), bed.ports.node_health));
    servers.iter_mut().for_each(|server| server.open(bed.port).unwrap());
    assert!(kube_proxy::is_taken(bed.port));
}

#[tokio::test]
async fn leaving_node_fails_healthz_and_passes_livez() {
    let bed = Bed::new();
    let port = bed.ports.node_health;
    bed.run(async {
        until_status(port, "/healthz?verbose", 200).await;
        until_status(port, "/", 404).await;
        bed.state.change(|store| store.update_node(RecordUpdate::One("n1".to_owned(), None)));
        assert!(until_status(port, "/healthz", 503).await.contains("\"nodeEligible\": false"));
        until_status(port, "/livez", 200).await;
    })
    .await;
}

#[tokio::test]
async fn other_addresses_and_bad_requests_get_no_answer_and_idle_clients_keep_nobody_out() {
    let bed = Bed::new();
    let port = bed.ports.node_health;
    bed.run(async {
        until_status(port, "/livez", 200).await;
        assert_eq!(send(([127, 0, 0, 2], port), "GET /livez HTTP/1.1\r\n\r\n").await, "");
        for request in ["\r\n\r\n", &format!("GET /livez HTTP/1.1\r\nA: {}\r\n\r\n", "a".repeat(9000))] {
            assert_eq!(send(([127, 0, 0, 1], port), request).await, "");
        }
        assert!(send(([127, 0, 0, 1], port), "HEAD /livez HTTP/1.1\r\n\r\n").await.ends_with("close\r\n\r\n"));
        let mut idle = Vec::new();
        for _ in 0..server::MAX_CONNECTIONS {
            idle.push(TcpStream::connect(("127.0.0.1", port)).await.unwrap());
        }
        assert!(get(port, "/livez").await.starts_with("HTTP/1.1 200"));
        let closed = tokio::time::timeout(Duration::from_secs(2), idle[0].read(&mut [0])).await;
        assert_eq!(closed.unwrap().unwrap(), 0);
    })
    .await;
}

#[tokio::test]
async fn ports_go_to_a_kube_proxy_that_starts_and_come_back_when_it_stops() {
    let bed = Bed::new();
    bed.run(async {
        until_status(bed.port, "/", 503).await;
        let proxy = occupy(bed.ports.metrics, "nftables\nkubeproxy_sync_proxy_rules_duration_seconds_count 0").await;
        until("its mode", async || *bed.state.kube_proxy.lock() == Some(KubeProxyMode::Nftables)).await;
        assert!(kube_proxy::is_taken(bed.ports.node_health), "it is kept until kube-proxy tries it again");
        until("the node's port", async || !kube_proxy::is_taken(bed.ports.node_health)).await;
        assert!(!kube_proxy::is_taken(bed.port));
        proxy.abort();
        until_status(bed.port, "/", 503).await;
        assert_eq!(*bed.state.kube_proxy.lock(), None);
    })
    .await;
}

#[tokio::test]
async fn port_that_kube_proxy_has_missed_is_taken_back() {
    let bed = Bed::new();
    bed.run(async {
        until_status(bed.port, "/", 503).await;
        let _proxy = occupy(bed.ports.metrics, "iptables\nkubeproxy_sync_proxy_rules_duration_seconds_count{} 1").await;
        until("the node's port", async || !kube_proxy::is_taken(bed.ports.node_health)).await;
        until_status(bed.port, "/", 503).await;
        assert_eq!(*bed.state.kube_proxy.lock(), Some(KubeProxyMode::Iptables));
    })
    .await;
}

#[tokio::test]
async fn kube_proxy_without_metrics_is_known_by_its_health_port() {
    let bed = Bed::new();
    let _proxy = occupy(bed.ports.node_health, r#"{"lastUpdated": "now"}"#).await;
    bed.run(until("kube-proxy", async || *bed.state.kube_proxy.lock() == Some(KubeProxyMode::Unknown))).await;
}

#[tokio::test]
async fn port_of_another_program_is_reported_until_it_is_free() {
    let bed = Bed::new();
    let (_metrics, other) = (occupy(bed.ports.metrics, "hello").await, occupy(bed.port, "hello").await);
    bed.run(async {
        until("the problem", async || !bed.state.problems.all().is_empty()).await;
        assert_eq!(bed.state.problems.all()[0].what, "the health checks for Service shop/web are not answered");
        other.abort();
        until_status(bed.port, "/", 503).await;
        assert_eq!(bed.state.problems.all(), []);
    })
    .await;
}
