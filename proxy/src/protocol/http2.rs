//! Sends a body on a stream of HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, SendStream};
use hyper::body::{Body, Frame};
use hyper::header::{self, HeaderMap, HeaderName};
use overlay_routes::headers::remove_connection_headers;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::BodyError;

/// The most bytes of a stream that wait to be written, besides one chunk.
pub(crate) const SEND_BUFFER_BYTES: usize = 64 * 1024;
/// The start of a body that may stay queued after its request has stopped counting.
const UNTRACKED_BYTES: usize = 2048;

/// The reason why a body was not sent whole.
#[derive(Debug)]
pub(crate) enum SendInterruption {
    /// The peer has reset the stream, or left.
    Peer,
    /// The peer has stopped reading.
    Stalled,
    Body(BodyError),
}

impl From<h2::Error> for SendInterruption {
    fn from(_: h2::Error) -> Self {
        Self::Peer
    }
}

/// The sending half of a stream. It resets the stream if it is dropped before all has been written.
pub(crate) struct BodySender {
    stream: SendStream<Bytes>,
    /// The longest wait for the peer to read on.
    stall_timeout: Option<Duration>,
    /// The rest of [`UNTRACKED_BYTES`].
    untracked_bytes: usize,
    queue: Option<SendQueue>,
    is_finished: bool,
}

/// The chunks that h2 has not written yet. Each holds a clone of `sender`, so the channel closes with the last.
struct SendQueue {
    sender: Arc<oneshot::Sender<()>>,
    emptied: oneshot::Receiver<()>,
}

struct QueuedChunk {
    bytes: Bytes,
    _queue: Arc<oneshot::Sender<()>>,
}

impl AsRef<[u8]> for QueuedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl BodySender {
    pub(crate) fn new(stream: SendStream<Bytes>, stall_timeout: Option<Duration>) -> Self {
        Self { stream, stall_timeout, untracked_bytes: UNTRACKED_BYTES, queue: None, is_finished: false }
    }

    /// Waits even for a short body to be written, because the connection is held up.
    pub(crate) fn expect_delay(&mut self) {
        self.untracked_bytes = 0;
    }

    /// Sends a body with its trailers, and returns once it has left the proxy's memory.
    pub(crate) async fn send<B>(&mut self, body: &mut B) -> Result<(), SendInterruption>
    where
        B: Body<Data = Bytes, Error = BodyError> + Unpin,
    {
        loop {
            let Some(frame) = poll_fn(|context| self.poll_body(body, context)).await? else {
                self.stream.send_data(Bytes::new(), true)?;
                return self.finish().await;
            };
            let mut chunk = match frame.into_data() {
                Ok(chunk) => chunk,
                Err(frame) => return self.send_trailers(frame.into_trailers().unwrap_or_default()).await,
            };

            let capacity = if chunk.is_empty() { 0 } else { self.await_capacity(chunk.len()).await? };
            self.untracked_bytes = self.untracked_bytes.saturating_sub(chunk.len());
            if self.untracked_bytes == 0 || capacity < chunk.len() {
                chunk = self.track(chunk);
            }

            self.stream.send_data(chunk, body.is_end_stream())?;
            if body.is_end_stream() {
                return self.finish().await;
            }
        }
    }

    pub(crate) async fn send_trailers(&mut self, mut trailers: HeaderMap) -> Result<(), SendInterruption> {
        remove_connection_headers(&mut trailers);
        self.stream.send_trailers(trailers)?;
        self.finish().await
    }

    /// Resets the stream after the part of the body that has been sent. A reset by itself would overtake that.
    pub(crate) async fn break_off(&mut self, reason: Reason) {
        let marker = self.track(Bytes::new());
        if self.stream.send_data(marker, false).is_ok() {
            let _ = self.finish().await;
        }
        self.stream.send_reset(reason);
    }

    fn poll_body<B>(
        &mut self,
        body: &mut B,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, SendInterruption>>
    where
        B: Body<Data = Bytes, Error = BodyError> + Unpin,
    {
        match Pin::new(body).poll_frame(context) {
            Poll::Ready(frame) => Poll::Ready(frame.transpose().map_err(SendInterruption::Body)),
            Poll::Pending => self.stream.poll_reset(context).map(|_| Err(SendInterruption::Peer)),
        }
    }

    /// Waits until the peer takes any of these bytes, and returns how many.
    async fn await_capacity(&mut self, bytes: usize) -> Result<usize, SendInterruption> {
        self.stream.reserve_capacity(bytes);
        if let capacity @ 1.. = self.stream.capacity() {
            return Ok(capacity);
        }

        let granted = poll_fn(|context| {
            while self.stream.capacity() == 0 {
                ready!(self.stream.poll_capacity(context)).ok_or(SendInterruption::Peer)??;
            }
            Poll::Ready(Ok(self.stream.capacity()))
        });
        within(self.stall_timeout, granted).await?
    }

    fn track(&mut self, bytes: Bytes) -> Bytes {
        let queue = self.queue.get_or_insert_with(|| {
            let (sender, emptied) = oneshot::channel();
            SendQueue { sender: Arc::new(sender), emptied }
        });
        Bytes::from_owner(QueuedChunk { bytes, _queue: Arc::clone(&queue.sender) })
    }

    async fn finish(&mut self) -> Result<(), SendInterruption> {
        if let Some(SendQueue { sender, emptied }) = self.queue.take() {
            drop(sender);
            let _ = within(self.stall_timeout, emptied).await?;
        }
        self.is_finished = true;
        Ok(())
    }
}

impl Drop for BodySender {
    fn drop(&mut self) {
        if !self.is_finished {
            self.stream.send_reset(Reason::CANCEL);
        }
    }
}

async fn within<T>(stall_timeout: Option<Duration>, future: impl Future<Output = T>) -> Result<T, SendInterruption> {
    match stall_timeout {
        Some(stall_timeout) => timeout(stall_timeout, future).await.map_err(|_| SendInterruption::Stalled),
        None => Ok(future.await),
    }
}

/// The code with which the peer has reset a stream, if it means the same on the next connection.
pub(crate) fn reset_code(error: &h2::Error) -> Option<Reason> {
    let code = error.reason()?;
    // After these two, a client would take the response for whole, or the request for unprocessed.
    let is_misleading = matches!(code, Reason::NO_ERROR | Reason::REFUSED_STREAM);
    (error.is_reset() && error.is_remote() && !is_misleading).then_some(code)
}

/// Removes the fields that HTTP/2 forbids, and that a rule may have set (RFC 9113, section 8.2.2).
pub(crate) fn remove_connection_fields(headers: &mut HeaderMap) {
    let is_forbidden = |name: &HeaderName| {
        matches!(*name, header::CONNECTION | header::TRANSFER_ENCODING | header::UPGRADE)
            || matches!(name.as_str(), "keep-alive" | "proxy-connection")
    };
    while let Some(name) = headers.keys().find(|name| is_forbidden(name)).cloned() {
        headers.remove(name);
    }
}
