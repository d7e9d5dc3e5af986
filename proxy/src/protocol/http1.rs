//! The parts of HTTP/1.1 that hyper leaves out, added between it and the socket.
//!
//! hyper sends no interim responses, drops most trailers, and either ignores a half-close or takes it for the end.
//! [`Http1Io`] makes up for that without parsing anything. It relies on one fact: hyper flushes the socket only when its own
//! buffer is empty, so the next write begins whatever hyper emits next.

mod control;
mod io;
mod outbound;

use hyper::{HeaderMap, StatusCode};

pub(crate) use self::control::Http1Control;
pub(crate) use self::io::{Http1Io, Http1Peer};
pub(crate) use self::outbound::{OpenMessage, OutboundBody};

/// The head of a response.
pub(crate) fn emit_head(status: StatusCode, headers: &HeaderMap) -> Vec<u8> {
    let mut bytes =
        format!("HTTP/1.1 {} {}\r\n", status.as_str(), status.canonical_reason().unwrap_or("")).into_bytes();
    emit_fields(headers, &mut bytes);
    bytes
}

/// Appends fields and the empty line after them. Names get the customary capitals.
fn emit_fields(fields: &HeaderMap, bytes: &mut Vec<u8>) {
    for (name, value) in fields {
        let mut begins_word = true;
        for byte in name.as_str().bytes() {
            bytes.push(if begins_word { byte.to_ascii_uppercase() } else { byte });
            begins_word = byte == b'-';
        }

        bytes.extend_from_slice(b": ");
        bytes.extend_from_slice(value.as_bytes());
        bytes.extend_from_slice(b"\r\n");
    }
    bytes.extend_from_slice(b"\r\n");
}
