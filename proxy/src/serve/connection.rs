//! Serves the requests of one connection, within limits on its buffers and on its time.

mod batch;
mod http1;
mod http2;
mod read_ahead;
mod watchdog;
mod watched;

use std::pin::Pin;
use std::sync::Arc;

pub(super) use self::watchdog::has_left_mesh;
use crate::request::CallerConnection;
use crate::shared::SharedState;
use crate::stream::MaybeTlsStream;

/// The most bytes of a request's head.
const MAX_HEAD_BYTES: usize = 64 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClientProtocol {
    Http1,
    Http2,
}

pub(super) fn spawn(
    shared: &'static SharedState,
    stream: MaybeTlsStream,
    protocol: ClientProtocol,
    caller: CallerConnection,
) {
    let caller = Arc::new(caller);
    match protocol {
        ClientProtocol::Http1 => tokio::spawn(http1::serve(shared, stream, caller)),
        ClientProtocol::Http2 => tokio::spawn(http2::serve(shared, stream, caller)),
    };
}

/// Builds a request's future in place. It has several KiB, which `Box::pin`, hyper and tokio would each copy.
fn pin_on_heap<F>(make: impl FnOnce() -> F) -> Pin<Box<F>> {
    Box::into_pin(Box::write(Box::new_uninit(), make()))
}

#[cfg(test)]
mod tests;
