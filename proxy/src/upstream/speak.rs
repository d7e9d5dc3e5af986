//! Speaks HTTP on a connection to an instance.

use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::upload::Payload;
use crate::stream::Stream;

/// The most bytes of a response's head, and of its body that wait for a slow client.
const BUFFER_BYTES: usize = 128 * 1024;
/// The most requests on one connection of HTTP/2.
pub(super) const MAX_STREAMS: u32 = 100;
const STREAM_WINDOW_BYTES: u32 = 2 * BUFFER_BYTES as u32;
/// Room for all streams, so that a slow client stalls no other.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * (MAX_STREAMS + 1);

/// Speaks HTTP/1.1 on a connection, in a task that ends with the sender.
pub(super) async fn speak_http1(stream: Stream) -> hyper::Result<http1::SendRequest<Payload>> {
    let (sender, connection) = http1::Builder::new().max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(stream)).await?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// The same for HTTP/2.
pub(super) async fn speak_http2(stream: Stream) -> hyper::Result<http2::SendRequest<Payload>> {
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_header_list_size(BUFFER_BYTES as u32)
        .max_send_buf_size(BUFFER_BYTES / 2)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection);
    Ok(sender)
}
