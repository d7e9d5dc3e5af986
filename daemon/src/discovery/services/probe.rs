//! One run of a health check.

use std::net::SocketAddr;
use std::time::Duration;

use axum::body::Body;
use http_body_util::BodyExt as _;
use hyper::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use overlay_services::health::MAX_OUTPUT_BYTES;
use overlay_wire::service::{CheckProbe, Health};
use tokio::net::{TcpSocket, TcpStream};

/// The text around the URL and the status in the output of an HTTP check.
const BEFORE_URL: &str = "HTTP GET ";
const BEFORE_BODY: &str = " Output: ";

/// Runs a probe, and returns the health and the output to show. With the daemon's mark, it reaches a container of this host directly,
/// also at a port under rules about requests.
pub(super) async fn run(probe: &CheckProbe, timeout: Duration, mark: Option<u32>) -> (Health, String) {
    let outcome = match probe {
        CheckProbe::Tcp(address) => tokio::time::timeout(timeout, connect(*address, mark)).await,
        CheckProbe::Http(url) => tokio::time::timeout(timeout, get(url, mark)).await,
        CheckProbe::Ttl(_) => return (Health::Critical, "waiting for a TTL update".to_owned()),
    };
    match outcome {
        Ok(Ok(found)) => found,
        Ok(Err(why)) => (Health::Critical, why),
        Err(_) => (Health::Critical, format!("no answer within {} ms", timeout.as_millis())),
    }
}

/// The output of a run without the URL and the body, which may hold secrets.
pub(super) fn summary(output: &str) -> &str {
    let Some((_, rest)) = output.split_once(BEFORE_URL) else { return output };
    let head = rest.split(BEFORE_BODY).next().unwrap_or_default();
    head.split_once(": ").map_or("", |(_, status)| status)
}

/// The address that a probe connects to; `None` for host names and TTL checks.
pub(super) fn target(probe: &CheckProbe) -> Option<SocketAddr> {
    match probe {
        CheckProbe::Tcp(address) => Some(*address),
        CheckProbe::Http(url) => {
            let url: hyper::Uri = url.parse().ok()?;
            let ip = url.host()?.trim_matches(['[', ']']).parse().ok()?;
            Some(SocketAddr::new(ip, url.port_u16().unwrap_or(80)))
        }
        CheckProbe::Ttl(_) => None,
    }
}

async fn dial(addresses: &[SocketAddr], mark: Option<u32>) -> std::io::Result<TcpStream> {
    let (Some(mark), [address]) = (mark, addresses) else { return TcpStream::connect(addresses).await };
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket2::SockRef::from(&socket).set_mark(mark)?;
    socket.connect(*address).await
}

async fn connect(address: SocketAddr, mark: Option<u32>) -> Result<(Health, String), String> {
    // Close gracefully: a reset would surprise a server that is about to write.
    let _stream = dial(&[address], mark).await.map_err(|error| format!("{address}: {error}"))?;
    Ok((Health::Passing, format!("{address} accepts connections")))
}

/// Asks for a page. 2xx is passing, 429 a warning (what Consul does); redirects are not followed.
async fn get(url: &str, mark: Option<u32>) -> Result<(Health, String), String> {
    let url: hyper::Uri = url.parse().map_err(|error| format!("{error}"))?;
    let (host, port) = (url.host().unwrap_or_default(), url.port_u16().unwrap_or(80));
    let name = host.trim_matches(['[', ']']).to_owned();
    let failed = |error: std::io::Error| format!("{name}:{port}: {error}");
    let addresses = crate::net::host_names::lookup(&name, port).await.map_err(failed)?;
    let stream = dial(&addresses, mark).await.map_err(failed)?;
    let opened = hyper::client::conn::http1::handshake(TokioIo::new(stream)).await;
    let (mut sender, connection) = opened.map_err(|error| error.to_string())?;
    let path = url.path_and_query().map_or("/", |path| path.as_str());
    let host = url.authority().map_or(host, |authority| authority.as_str());
    let request = Request::get(path)
        .header(header::HOST, host)
        .header(header::USER_AGENT, concat!("overlayd/", env!("CARGO_PKG_VERSION"), " (health check)"))
        .header(header::CONNECTION, "close")
        .body(Body::empty())
        .map_err(|error| error.to_string())?;
    let ask = async {
        let mut response = sender.send_request(request).await.map_err(|error| error.to_string())?;
        let status = response.status();
        let mut body = Vec::new();
        while body.len() < MAX_OUTPUT_BYTES
            && let Some(Ok(frame)) = response.frame().await
        {
            body.extend_from_slice(frame.data_ref().map(AsRef::as_ref).unwrap_or_default());
        }
        body.truncate(MAX_OUTPUT_BYTES);
        let health = match status {
            _ if status.is_success() => Health::Passing,
            StatusCode::TOO_MANY_REQUESTS => Health::Warning,
            _ => Health::Critical,
        };
        Ok((health, format!("{BEFORE_URL}{url}: {status}{BEFORE_BODY}{}", String::from_utf8_lossy(&body))))
    };
    let mut ask = std::pin::pin!(ask);
    tokio::select! {
        answer = &mut ask => answer,
        // The connection may end as soon as the response has arrived, so `ask` decides the outcome.
        _ = connection => ask.await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    /// A server that answers one connection with these bytes.
    async fn server(answer: Vec<u8>) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await.expect("a connection");
            let _ = stream.read(&mut [0; 2048]).await;
            let _ = stream.write_all(&answer).await;
            // Wait until the client closes.
            let _ = stream.read(&mut [0; 1]).await;
        });
        address
    }

    async fn ask(answer: &[u8]) -> (Health, String) {
        let address = server(answer.to_vec()).await;
        run(&CheckProbe::Http(format!("http://{address}/healthz")), Duration::from_millis(500), None).await
    }

    #[tokio::test]
    async fn status_decides_and_bodies_are_bounded() {
        let page = |status: &str, bytes: usize| {
            format!("HTTP/1.1 {status}\r\nContent-Length: {bytes}\r\n\r\n{}", "x".repeat(bytes)).into_bytes()
        };
        for (status, health) in [
            ("200 OK", Health::Passing),
            ("204 No Content", Health::Passing),
            ("429 Too Many Requests", Health::Warning),
            ("302 Found", Health::Critical),
            ("500 No", Health::Critical),
        ] {
            assert_eq!(ask(&page(status, 0)).await.0, health, "{status}");
        }
        let (health, output) = ask(&page("200 OK", 1 << 20)).await;
        assert!(health == Health::Passing && output.len() < 2 * MAX_OUTPUT_BYTES, "{} bytes", output.len());
        assert_eq!(ask(b"garbage\r\n\r\n").await.0, Health::Critical);
        assert!(ask(b"").await.1.contains("no answer within"));
    }

    #[tokio::test]
    async fn answer_counts_when_the_server_closes_at_once() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let _ = stream.read(&mut [0; 2048]).await;
                let _ = stream.write_all(b"HTTP/1.0 200 OK\r\n\r\nfine").await;
            }
        });
        for _ in 0..20 {
            let (health, output) =
                run(&CheckProbe::Http(format!("http://{address}/")), Duration::from_secs(5), None).await;
            assert!(health == Health::Passing && output.ends_with("fine"), "{output}");
        }
    }

    #[tokio::test]
    async fn connect_is_enough_for_tcp_and_a_closed_port_is_critical() {
        let address = server(Vec::new()).await;
        assert_eq!(run(&CheckProbe::Tcp(address), Duration::from_secs(1), None).await.0, Health::Passing);
        let closed = TcpListener::bind("127.0.0.1:0").await.and_then(|listener| listener.local_addr()).expect("a port");
        assert_eq!(run(&CheckProbe::Tcp(closed), Duration::from_secs(1), None).await.0, Health::Critical);
    }
}
