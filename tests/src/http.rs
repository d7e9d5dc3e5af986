//! The HTTP server of a host, asked as its clients ask it.

use anyhow::{Context as _, Result};
use overlay_netns_harness::{Lab, netns};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::Duration;

/// Where every host serves.
pub const SERVER: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 8500);
/// The timeout for an answer. Blocking queries carry their own wait time.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(60);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The index for blocking queries; 0 if the answer has none.
    pub index: u64,
    /// The body.
    pub body: String,
}

impl Answer {
    /// Reads an answer that came in one piece.
    #[must_use]
    pub fn parse(text: &str) -> Option<Answer> {
        let (head, body) = text.split_once("\r\n\r\n")?;
        let field = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        Some(Answer {
            status: head.split(' ').nth(1)?.parse().ok()?,
            index: field("x-consul-index").and_then(|index| index.parse().ok()).unwrap_or(0),
            body: body.to_owned(),
        })
    }

    /// The body as JSON.
    #[must_use]
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {}", self.body))
    }
}

/// A connection inside a host to its server.
pub fn connect(lab: &Lab, host: &str) -> Result<TcpStream> {
    let stream = netns::within(lab.host(host)?.view().namespace(), || {
        TcpStream::connect_timeout(&SERVER, ANSWER_TIMEOUT).context("connecting to the HTTP server")
    })?;
    stream.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    Ok(stream)
}

/// Connections to the server of a host.
pub fn connect_many(lab: &Lab, host: &str, count: usize) -> Result<Vec<TcpStream>> {
    let connect = || (0..count).map(|_| Ok(TcpStream::connect(SERVER)?)).collect();
    netns::within(lab.host(host)?.view().namespace(), connect)
}

/// Sends a request as it is written, and takes the answer.
pub fn send(lab: &Lab, host: &str, head: &str, body: &[u8]) -> Result<Answer> {
    let mut stream = connect(lab, host)?;
    write!(stream, "{head}\r\nConnection: close\r\nContent-Length: {}\r\n\r\n", body.len())?;
    // A server that has refused already may have closed while we write.
    let _ = stream.write_all(body);
    let mut answer = Vec::new();
    let read = stream.read_to_end(&mut answer);
    let text = String::from_utf8_lossy(&answer);
    Answer::parse(&text).with_context(|| format!("no answer to {head}: {read:?} {text}"))
}

/// A request as clients make it.
pub fn request(lab: &Lab, host: &str, method: &str, path: &str, body: &str) -> Result<Answer> {
    send(lab, host, &format!("{method} {path} HTTP/1.1\r\nHost: {SERVER}"), body.as_bytes())
}

/// Requests that wait for a change on a host now.
pub fn waiting(lab: &Lab, host: &str) -> Result<usize> {
    let page = request(lab, host, "GET", "/metrics", "")?.body;
    let line = page.lines().find_map(|line| line.strip_prefix("overlay_http_blocking_queries "));
    Ok(line.context("the figure is missing")?.parse::<f64>()? as usize)
}
