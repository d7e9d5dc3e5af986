//! A body that arrives over either version of HTTP, and its part in the budget of memory.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{self, HeaderMap};
use parking_lot::Mutex;

use super::BodyError;
use super::receiver::{BodyReceiver, BodyWatch};
use super::window::WindowConsumption;
use crate::clients::{BodyDirection, RequestPermit};
use crate::clock::now_ms;

/// The most bytes that a connection queues for writing.
const QUEUE_BYTES: usize = 128 * 1024;
/// A queued chunk keeps its whole read buffer alive, which is up to twice as large.
const PINNING_FACTOR: usize = 2;
/// The largest body that the fixed cost of a request covers.
const UNMETERED_BYTES: u64 = 8 * 1024;

type FramePoll = Poll<Option<Result<Frame<Bytes>, BodyError>>>;

#[derive(Debug, Default)]
pub(crate) struct InboundBody {
    source: InboundSource,
    meter: Option<Box<MemoryMeter>>,
}

#[derive(Debug, Default)]
enum InboundSource {
    #[default]
    Ended,
    Http1(Incoming),
    Http2(Arc<Mutex<BodyReceiver>>),
}

#[derive(Debug)]
struct MemoryMeter {
    permit: Arc<RequestPermit>,
    direction: BodyDirection,
    read_bytes: usize,
    last_chunk_bytes: usize,
}

impl InboundBody {
    pub(crate) fn http1(body: Incoming) -> Self {
        if body.is_end_stream() { Self::default() } else { Self { source: InboundSource::Http1(body), meter: None } }
    }

    pub(crate) fn http2(stream: RecvStream, headers: &HeaderMap, consumption: &Arc<WindowConsumption>) -> Self {
        if stream.is_end_stream() {
            return Self::default();
        }

        // h2 has checked the field, and holds the body to it.
        let length = headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok());
        let body = Arc::new(Mutex::new(BodyReceiver::new(stream, Arc::clone(consumption), length)));
        Self { source: InboundSource::Http2(body), meter: None }
    }

    /// Counts its buffers against a request from now on.
    pub(crate) fn charge_to(&mut self, permit: &Arc<RequestPermit>, direction: BodyDirection) {
        if let InboundSource::Http2(body) = &self.source {
            let backlog = Arc::downgrade(body);
            permit.update_buffered(direction, |buffered| buffered.backlog = Some(backlog));
            body.lock().consumption.is_memory_short.store(permit.is_memory_short(), Relaxed);
        }

        if self.size_hint().exact().is_some_and(|length| length <= UNMETERED_BYTES) {
            return;
        }
        self.meter =
            Some(Box::new(MemoryMeter { permit: Arc::clone(permit), direction, read_bytes: 0, last_chunk_bytes: 0 }));
    }

    pub(crate) fn watch(&self) -> BodyWatch {
        match &self.source {
            InboundSource::Http2(body) => BodyWatch(Arc::downgrade(body)),
            InboundSource::Http1(_) | InboundSource::Ended => BodyWatch::default(),
        }
    }

    fn poll_source(&mut self, context: &mut Context<'_>) -> FramePoll {
        let frame = match &mut self.source {
            InboundSource::Ended => None,
            InboundSource::Http1(body) => ready!(Pin::new(body).poll_frame(context)?),
            InboundSource::Http2(body) => ready!(body.lock().poll_frame(context))?,
        };

        let is_at_end = match &self.source {
            InboundSource::Ended => true,
            InboundSource::Http1(body) => body.is_end_stream(),
            InboundSource::Http2(body) => body.lock().is_end_stream(),
        };
        if is_at_end || frame.as_ref().is_none_or(Frame::is_trailers) {
            self.source = InboundSource::Ended;
        }
        Poll::Ready(frame.map(Ok))
    }
}

impl Body for InboundBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> FramePoll {
        let this = self.get_mut();
        let frame = this.poll_source(context);

        if let Some(meter) = &mut this.meter {
            meter.update(&frame);
            if let InboundSource::Http2(body) = &this.source {
                body.lock().consumption.is_memory_short.store(meter.permit.is_memory_short(), Relaxed);
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        matches!(self.source, InboundSource::Ended)
    }

    fn size_hint(&self) -> SizeHint {
        match &self.source {
            InboundSource::Ended => SizeHint::with_exact(0),
            InboundSource::Http1(body) => body.size_hint(),
            InboundSource::Http2(body) => body.lock().remaining_bytes.map(SizeHint::with_exact).unwrap_or_default(),
        }
    }
}

impl MemoryMeter {
    /// A reader that has just got a chunk may never come back, and then fills its queue and the chunk behind that. One
    /// that waits for more has mostly emptied its queue, but a client can pause a large upload just short of filling it.
    fn update(&mut self, frame: &FramePoll) {
        if let Poll::Ready(Some(Ok(frame))) = frame
            && let Some(chunk) = frame.data_ref()
        {
            self.last_chunk_bytes = chunk.len();
            self.read_bytes = self.read_bytes.saturating_add(chunk.len());
            self.permit.active_ms.store(now_ms(), Relaxed);
        }

        let is_bulk_upload =
            matches!(self.direction, BodyDirection::Upload) && self.last_chunk_bytes as u64 > UNMETERED_BYTES;
        let unsent_bytes = if frame.is_ready() || is_bulk_upload {
            self.read_bytes.min(QUEUE_BYTES) * PINNING_FACTOR + self.last_chunk_bytes
        } else {
            self.last_chunk_bytes
        };
        self.permit.update_buffered(self.direction, |buffered| buffered.unsent_bytes = unsent_bytes);
    }
}
