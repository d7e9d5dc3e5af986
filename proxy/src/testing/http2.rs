//! A client of HTTP/2, and the raw frames that no client library would send (RFC 9113).

use bytes::Bytes;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use hyper::Request;

use super::Wire;

/// The start of a connection, with empty settings.
pub(crate) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;

const END_STREAM: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

pub(crate) fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    [&(payload.len() as u32).to_be_bytes()[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A whole `GET web/`.
pub(crate) fn get(stream: u32, headers: &[(&str, &str)]) -> Vec<u8> {
    frame(HEADERS, END_HEADERS | END_STREAM, stream, &header_block(headers))
}

/// The fields of such a request, as literals.
pub(crate) fn header_block(headers: &[(&str, &str)]) -> Vec<u8> {
    let pseudo = [(":method", "GET"), (":scheme", "http"), (":path", "/"), (":authority", "web")];
    let mut block = Vec::new();
    for (name, value) in pseudo.iter().chain(headers) {
        block.extend([&[0, name.len() as u8], name.as_bytes(), &[value.len() as u8], value.as_bytes()].concat());
    }
    block
}

/// Sends `GET web/` on a new connection, and returns the start of the body; empty if the stream is reset.
pub(crate) async fn request(mut wire: Wire, headers: &[(&str, &str)]) -> String {
    wire.write([PREFACE, &get(1, headers)].concat()).await;
    read_data(&mut wire).await.unwrap_or_default()
}

/// The payload of the next DATA frame; `None` if a stream is reset first.
pub(crate) async fn read_data(wire: &mut Wire) -> Option<String> {
    loop {
        let head = wire.read_bytes(9).await.unwrap();
        let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
        let payload = wire.read_bytes(length as usize).await.unwrap();
        match head[3] {
            DATA => return Some(String::from_utf8(payload).unwrap()),
            RST_STREAM => return None,
            _ => {}
        }
    }
}

pub(crate) struct Channel(SendRequest<Bytes>);

/// A request whose body is still open.
pub(crate) struct Call {
    pub(crate) body: SendStream<Bytes>,
    pub(crate) response: ResponseFuture,
}

impl Channel {
    pub(crate) async fn open(wire: Wire) -> Self {
        let (sender, connection) = h2::client::handshake(wire.0).await.unwrap();
        tokio::spawn(connection);
        Self(sender)
    }

    /// Begins `POST web/`.
    pub(crate) fn post(&mut self, headers: &[(&str, &str)]) -> Call {
        let mut request = Request::post("http://web/");
        for (name, value) in headers {
            request = request.header(*name, *value);
        }
        let (response, body) = self.0.clone().send_request(request.body(()).unwrap(), false).unwrap();
        Call { body, response }
    }
}

pub(crate) async fn read_body(body: &mut RecvStream) -> Result<(), h2::Error> {
    while let Some(chunk) = body.data().await {
        body.flow_control().release_capacity(chunk?.len())?;
    }
    Ok(())
}
