//! Receives a body on a stream of HTTP/2.
//!
//! h2 keeps each frame apart, as a slice of its read buffer. Many small frames take far more memory than their bytes,
//! and make it close the connection. So frames that wait for a slow reader are copied together from time to time.

use std::collections::VecDeque;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::RecvStream;
use hyper::body::Frame;
use parking_lot::Mutex;

use super::window::WindowConsumption;
use crate::clients::StreamBacklog;

/// The size of the blocks into which frames are copied.
const BLOCK_BYTES: usize = 16 * 1024;
/// The size below which a frame is not worth the read buffer that it would keep alive.
const SMALL_FRAME_BYTES: usize = 4096;
/// The rest of a body that fits any window which the proxy announces.
const SHORT_REST_BYTES: u64 = 65_535;

#[derive(Debug)]
pub(super) struct BodyReceiver {
    stream: RecvStream,
    pub(super) consumption: Arc<WindowConsumption>,
    /// The rest of its declared length.
    pub(super) remaining_bytes: Option<u64>,
    /// The bytes that have been taken from h2, and not read yet.
    blocks: VecDeque<Vec<u8>>,
    waiting_reader: Option<Waker>,
    /// Whether the peer gets a ping once it has sent the whole body.
    pings_at_end: bool,
}

/// A view of a body that another task reads. It is empty once that body has been read or given up.
#[derive(Debug, Default)]
pub(crate) struct BodyWatch(pub(super) Weak<Mutex<BodyReceiver>>);

impl BodyWatch {
    /// Whether the peer may have to wait for a WINDOW_UPDATE before it can send the rest.
    pub(crate) fn may_need_window(&self) -> bool {
        let Some(body) = self.0.upgrade() else { return false };
        let body = body.lock();
        !body.stream.is_end_stream() && body.remaining_bytes.is_none_or(|bytes| bytes > SHORT_REST_BYTES)
    }

    /// Whether the body has a declared length, and some of it is unread.
    pub(crate) fn is_short_of_length(&self) -> bool {
        self.0.upgrade().is_some_and(|body| matches!(body.lock().remaining_bytes, Some(1..)))
    }

    /// Has the peer pinged once it has sent the whole body.
    pub(crate) fn ping_at_end(&self) {
        if let Some(body) = self.0.upgrade() {
            body.lock().pings_at_end = true;
        }
    }
}

impl BodyReceiver {
    pub(super) fn new(stream: RecvStream, consumption: Arc<WindowConsumption>, length: Option<u64>) -> Self {
        Self {
            stream,
            consumption,
            remaining_bytes: length,
            blocks: VecDeque::new(),
            waiting_reader: None,
            pings_at_end: false,
        }
    }

    pub(super) fn is_end_stream(&self) -> bool {
        self.blocks.is_empty() && self.stream.is_end_stream()
    }

    pub(super) fn poll_frame(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let Some(chunk) = ready!(self.poll_chunk(context)?) else {
            return self.stream.poll_trailers(context).map_ok(|trailers| trailers.map(Frame::trailers));
        };

        let _ = self.stream.flow_control().release_capacity(chunk.len());
        self.remaining_bytes = self.remaining_bytes.map(|bytes| bytes.saturating_sub(chunk.len() as u64));
        self.consumption.bytes.fetch_add(chunk.len() as u64, Relaxed);
        if self.waiting_reader.take().is_some() {
            self.consumption.has_caught_up.store(true, Relaxed);
        }
        Poll::Ready(Ok(Some(Frame::data(chunk))))
    }

    fn poll_chunk(&mut self, context: &mut Context<'_>) -> Poll<Option<Result<Bytes, h2::Error>>> {
        if let Some(block) = self.blocks.pop_front() {
            return Poll::Ready(Some(Ok(block.into())));
        }

        let polled = self.stream.poll_data(context);
        if polled.is_pending() {
            self.waiting_reader = Some(context.waker().clone());
        }
        polled.map_ok(|chunk| if chunk.len() < SMALL_FRAME_BYTES { Bytes::copy_from_slice(&chunk) } else { chunk })
    }
}

impl Drop for BodyReceiver {
    fn drop(&mut self) {
        // h2 wakes the connection's task when the last handle of a closed stream is dropped, which comes after this.
        if self.pings_at_end && self.stream.is_end_stream() {
            self.consumption.wants_ping.store(true, Relaxed);
        }
    }
}

impl StreamBacklog for Mutex<BodyReceiver> {
    fn compact(&self) -> usize {
        let BodyReceiver { stream, blocks, waiting_reader, .. } = &mut *self.lock();
        let unread_bytes = stream.flow_control().used_capacity();

        // h2 remembers one task for each stream, and that has to stay the reader.
        let mut context = Context::from_waker(waiting_reader.as_ref().unwrap_or(Waker::noop()));
        while unread_bytes > 0
            && let Poll::Ready(Some(Ok(chunk))) = stream.poll_data(&mut context)
        {
            match blocks.back_mut() {
                Some(block) if block.len() + chunk.len() <= BLOCK_BYTES => block.extend_from_slice(&chunk),
                _ => blocks.push_back(chunk.to_vec()),
            }
        }
        unread_bytes
    }
}
