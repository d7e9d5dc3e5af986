//! HTTP/1.1 as it is on the wire, so that tests can send anything and see exactly what the proxy has written.

use std::time::Duration;

use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep_until, timeout};

/// The paused time after which a test fails instead of hanging. It exceeds all of the proxy's default timeouts.
const PATIENCE: Duration = Duration::from_secs(2 * 3600);

/// A request or a response.
#[derive(Debug, Clone, Default)]
pub(crate) struct Message {
    pub(crate) head: String,
    /// The body without its framing.
    pub(crate) body: Vec<u8>,
}

impl Message {
    pub(crate) fn target(&self) -> &str {
        self.head.split(' ').nth(1).unwrap()
    }

    pub(crate) fn status(&self) -> u16 {
        self.target().parse().unwrap()
    }

    /// The status, and the reason if the response is a local one.
    pub(crate) fn verdict(&self) -> (u16, &str) {
        (self.status(), self.header("proxy-status").split('"').nth(1).unwrap_or_default())
    }

    pub(crate) fn headers(&self, name: &str) -> Vec<&str> {
        let fields = self.head.lines().skip(1).filter_map(|line| line.split_once(':'));
        fields.filter(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim()).collect()
    }

    /// The first value of a header; empty if there is none.
    pub(crate) fn header(&self, name: &str) -> &str {
        self.headers(name).first().copied().unwrap_or_default()
    }

    /// The request that a backend has sent back in this response.
    pub(crate) fn echoed(&self) -> Self {
        let text = String::from_utf8_lossy(&self.body);
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("no echo in {}", self.head));
        Self { head: head.to_owned(), body: body.into() }
    }
}

pub(crate) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// One end of a connection. Its reads return `None` if the other end has closed.
pub(crate) struct Wire(pub(crate) BufReader<Box<dyn Io>>);

impl Wire {
    pub(crate) fn new(io: impl Io + 'static) -> Self {
        Self(BufReader::new(Box::new(io)))
    }

    /// The same connection at a distance, with this delay in each direction.
    pub(crate) fn delayed(self, delay: Duration) -> Self {
        let (near, far) = crate::socket::memory::pipe();
        let (from_near, to_near) = tokio::io::split(far);
        let (from_peer, to_peer) = tokio::io::split(self.0);
        tokio::spawn(relay(from_near, to_peer, delay));
        tokio::spawn(relay(from_peer, to_near, delay));
        Self::new(near)
    }

    /// Sends a request such as `GET web/cart`, and reads the response.
    pub(crate) async fn request(&mut self, line: &str, headers: &[&str]) -> Message {
        self.begin(line, headers).await;
        self.response().await
    }

    /// Sends only the head of such a request.
    pub(crate) async fn begin(&mut self, line: &str, headers: &[&str]) {
        let (method, url) = line.split_once(' ').unwrap();
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        let headers: String = headers.iter().flat_map(|header| [header, "\r\n"]).collect();
        self.write(format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n")).await;
    }

    /// Sends bytes as they are, and reads the response.
    pub(crate) async fn send(&mut self, bytes: impl AsRef<[u8]>) -> Message {
        self.write(bytes).await;
        self.response().await
    }

    /// Errors are ignored, because a server may refuse and close before it has read everything.
    pub(crate) async fn write(&mut self, bytes: impl AsRef<[u8]>) {
        let _ = self.0.write_all(bytes.as_ref()).await;
    }

    pub(crate) async fn response(&mut self) -> Message {
        self.read().await.expect("the connection has ended without a response")
    }

    pub(crate) async fn read(&mut self) -> Option<Message> {
        let mut message = self.read_head().await?;
        if message.header("transfer-encoding") != "chunked" {
            message.body = self.read_bytes(message.header("content-length").parse().unwrap_or(0)).await?;
            return Some(message);
        }

        loop {
            let chunk = self.read_chunk().await?;
            if chunk.is_empty() {
                return Some(message);
            }
            message.body.extend(chunk);
        }
    }

    pub(crate) async fn read_head(&mut self) -> Option<Message> {
        let mut message = Message::default();
        while !message.head.ends_with("\r\n\r\n") {
            message.head += &self.read_line().await?;
        }
        Some(message)
    }

    pub(crate) async fn read_chunk(&mut self) -> Option<Vec<u8>> {
        let length = usize::from_str_radix(self.read_line().await?.trim(), 16).unwrap();
        let chunk = self.read_bytes(length).await?;
        self.read_line().await?;
        Some(chunk)
    }

    pub(crate) async fn read_bytes(&mut self, length: usize) -> Option<Vec<u8>> {
        let mut bytes = vec![0; length];
        timeout(PATIENCE, self.0.read_exact(&mut bytes)).await.unwrap().ok()?;
        Some(bytes)
    }

    /// Whether the other end has closed by now, after whatever it has still sent.
    pub(crate) async fn is_closed(&mut self) -> bool {
        timeout(Duration::from_millis(1), self.0.read_to_end(&mut Vec::new())).await.is_ok()
    }

    async fn read_line(&mut self) -> Option<String> {
        let mut line = String::new();
        let length = timeout(PATIENCE, self.0.read_line(&mut line)).await.unwrap().ok()?;
        (length > 0).then_some(line)
    }
}

async fn relay(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin, delay: Duration) {
    let (sender, mut in_transit) = mpsc::unbounded_channel();
    let reading = async move {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let _ = sender.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    };
    let writing = async move {
        while let Some((arrival, bytes)) = in_transit.recv().await {
            sleep_until(arrival).await;
            let _ = to.write_all(&bytes).await;
        }
    };
    tokio::join!(reading, writing);
}
