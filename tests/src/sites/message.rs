//! Messages of HTTP/1.1 as they are on the wire, so that tests see exactly what the proxy has written.

use anyhow::{Context as _, Result, ensure};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;

/// A request or an answer.
#[derive(Debug, Clone, Default)]
pub struct Message {
    /// The first line and the headers.
    pub head: String,
    /// The body without its framing.
    pub body: Vec<u8>,
}

impl Message {
    /// The second word of the first line: the target of a request.
    pub fn target(&self) -> &str {
        self.head.split(' ').nth(1).unwrap_or_default()
    }

    /// The status of an answer.
    pub fn status(&self) -> u16 {
        self.target().parse().unwrap_or(0)
    }

    /// The values of all headers with a name.
    pub fn headers(&self, name: &str) -> Vec<&str> {
        let fields = self.head.lines().skip(1).filter_map(|line| line.split_once(':'));
        fields.filter(|(found, _)| found.eq_ignore_ascii_case(name)).map(|(_, value)| value.trim()).collect()
    }

    /// The first of them; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        self.headers(name).first().copied().unwrap_or_default()
    }

    /// The status, and the reason if the answer is the proxy's own.
    pub fn verdict(&self) -> (u16, &str) {
        (self.status(), self.header("proxy-status").split('"').nth(1).unwrap_or_default())
    }

    /// The request that a [`Backend`](super::Backend) has sent back in this answer.
    pub fn echoed(&self) -> Message {
        Message::split(&self.body)
    }

    /// A message whose body has no framing.
    pub fn split(bytes: &[u8]) -> Message {
        let end = bytes.windows(4).position(|it| it == b"\r\n\r\n").map_or(bytes.len(), |at| at + 4);
        Message { head: String::from_utf8_lossy(&bytes[..end]).into_owned(), body: bytes[end..].to_vec() }
    }
}

/// One end of a connection.
#[derive(Debug)]
pub struct Wire(pub BufReader<TcpStream>);

impl Wire {
    /// Writes text as it is.
    pub fn write(&self, bytes: impl AsRef<[u8]>) -> Result<()> {
        Ok(self.0.get_ref().write_all(bytes.as_ref())?)
    }

    /// Reads a line with its end.
    pub fn line(&mut self) -> Result<String> {
        let mut line = Vec::new();
        ensure!(self.0.read_until(b'\n', &mut line)? > 0, "the connection has ended");
        Ok(String::from_utf8_lossy(&line).into_owned())
    }

    /// Reads a message without its body.
    pub fn head(&mut self) -> Result<Message> {
        let mut message = Message::default();
        while !message.head.ends_with("\r\n\r\n") {
            message.head += &self.line()?;
        }
        Ok(message)
    }

    /// Reads a chunk; an empty one is the last.
    pub fn chunk(&mut self) -> Result<Vec<u8>> {
        let mut chunk = vec![0; usize::from_str_radix(self.line()?.trim(), 16)?];
        self.0.read_exact(&mut chunk)?;
        while self.line()? != "\r\n" {}
        Ok(chunk)
    }

    /// Reads a message.
    pub fn read(&mut self) -> Result<Message> {
        let mut message = self.head()?;
        if message.header("transfer-encoding") == "chunked" {
            while let Some(chunk) = Some(self.chunk()?).filter(|chunk| !chunk.is_empty()) {
                message.body.extend(chunk);
            }
        } else {
            message.body = vec![0; message.header("content-length").parse().unwrap_or(0)];
            self.0.read_exact(&mut message.body)?;
        }
        Ok(message)
    }

    /// Sends a request as it is written, and reads the answer.
    pub fn send(&mut self, request: impl AsRef<[u8]>) -> Result<Message> {
        // A server that has refused already may close while we write.
        let written = self.write(request);
        self.read().with_context(|| format!("no answer; the request was written with {written:?}"))
    }

    /// Sends a request without a body, such as `GET shop.test/cart`.
    pub fn ask(&mut self, line: &str, headers: &[&str]) -> Result<Message> {
        let (method, url) = line.split_once(' ').context("the line has no method")?;
        let (host, path) = url.split_once('/').unwrap_or((url, ""));
        let headers: String = headers.iter().flat_map(|it| [it, "\r\n"]).collect();
        self.send(format!("{method} /{path} HTTP/1.1\r\nHost: {host}\r\n{headers}\r\n"))
    }

    /// Turns the connection into a WebSocket.
    pub fn open_websocket(&mut self, url: &str) -> Result<Message> {
        let key = "Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
        self.ask(
            &format!("GET {url}"),
            &["Connection: Upgrade", "Upgrade: websocket", "Sec-WebSocket-Version: 13", key],
        )
    }

    /// Whether a line comes back through a tunnel.
    pub fn echoes(&mut self) -> bool {
        self.write("still there\n").and_then(|()| self.line()).is_ok_and(|line| line == "still there\n")
    }

    /// Whether the other side closes, after whatever it still sends.
    pub fn ends(&mut self) -> bool {
        let copied = std::io::copy(&mut self.0, &mut std::io::sink());
        copied.map_or_else(|error| error.kind() == std::io::ErrorKind::ConnectionReset, |_| true)
    }
}
