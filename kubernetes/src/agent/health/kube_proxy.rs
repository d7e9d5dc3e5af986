//! Finds a running kube-proxy by its ports. The agent shares the node's network, but does not see its processes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use overlay_control::api::KubeProxyMode;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::answers::SERVER_HEADER;
use super::server::{PortSharing, bind};

/// How long a query may take at all addresses together.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of an answer is read, in bytes. Its metrics have about a tenth of that.
const ANSWER_BYTES: u64 = 1 << 20;
/// The metric that counts how often it has written its rules and opened its ports.
const SYNC_COUNT: &str = "kubeproxy_sync_proxy_rules_duration_seconds_count";

/// Whether a program listens at a port, at any address. Finding out sends no packet, so it can be done often.
pub(super) fn is_taken(port: u16) -> bool {
    bind(port, PortSharing::Exclusive).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
}

/// The mode that kube-proxy's metrics server tells; `None` if another program has the port.
pub(super) async fn query_mode(node_addresses: &[IpAddr], port: u16) -> Option<KubeProxyMode> {
    let answer = get(node_addresses, port, "/proxyMode").await?;
    match answer.split_once("\r\n\r\n")?.1.lines().next()? {
        "iptables" => Some(KubeProxyMode::Iptables),
        "nftables" => Some(KubeProxyMode::Nftables),
        "ipvs" => Some(KubeProxyMode::Ipvs),
        _ => None,
    }
}

/// Whether kube-proxy has finished its first sync, which ends with opening the Services' ports.
pub(super) async fn has_synced(node_addresses: &[IpAddr], port: u16) -> bool {
    let metrics = get(node_addresses, port, "/metrics").await.unwrap_or_default();
    metrics.lines().any(|line| line.starts_with(SYNC_COUNT) && !line.ends_with(" 0"))
}

/// Whether the program at a port answers a health check as kube-proxy does.
pub(super) async fn answers_health_check(node_addresses: &[IpAddr], port: u16) -> bool {
    let answer = get(node_addresses, port, "/healthz").await;
    answer.is_some_and(|answer| answer.contains("\"lastUpdated\"") && !answer.contains(SERVER_HEADER))
}

/// The answer at the first address that takes the connection, beginning with loopback.
async fn get(node_addresses: &[IpAddr], port: u16, path: &str) -> Option<String> {
    let loopback: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
    let addresses: Vec<_> =
        loopback.iter().chain(node_addresses).map(|address| SocketAddr::new(*address, port)).collect();
    let exchange = async {
        let mut stream = TcpStream::connect(&addresses[..]).await?;
        stream.write_all(format!("GET {path} HTTP/1.0\r\n\r\n").as_bytes()).await?;
        let mut answer = String::new();
        stream.take(ANSWER_BYTES).read_to_string(&mut answer).await?;
        io::Result::Ok(answer)
    };
    timeout(ANSWER_TIMEOUT, exchange).await.ok()?.ok()
}
