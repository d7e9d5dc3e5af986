//! The state that the exchanges of a connection share with its socket.

use std::future::poll_fn;
use std::sync::OnceLock;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::task::{Context, Poll, Waker};

use hyper::Response;
use parking_lot::Mutex;

use super::emit_head;

/// The bytes that hyper sends by itself when the body of a request with `Expect` is first read.
const AUTOMATIC_CONTINUE: &[u8] = b"HTTP/1.1 100 Continue\r\n\r\n";

#[derive(Debug, Default)]
pub(crate) struct Http1Control {
    /// The connection's task.
    pub(super) task: OnceLock<Waker>,
    /// The outgoing messages that are due, or that hyper has not buffered to their end.
    pub(super) open_messages: AtomicU32,
    /// Whether a message has been opened since all were written.
    pub(super) expects_writes: AtomicBool,
    /// The incoming bodies that have not been read to their end.
    incoming_bodies: AtomicU32,
    pub(super) has_peer_closed: AtomicBool,
    pub(super) has_peer_reset: AtomicBool,
    pub(super) wants_shutdown: AtomicBool,
    pub(super) wants_reset: AtomicBool,
    /// Since when the peer has taken no bytes; 0 while it reads.
    pub(super) blocked_since_ms: AtomicU64,
    /// Whether `edits` was ever used. Most connections never take its lock.
    has_edits: AtomicBool,
    edits: Mutex<WriteEdits>,
}

/// Changes to the bytes that hyper writes. Only the connection's task makes them.
#[derive(Debug, Default)]
pub(super) struct WriteEdits {
    /// The bytes to write at the next flush.
    pub(super) insertion: Vec<u8>,
    pub(super) substitution: Option<WriteSubstitution>,
    pub(super) flush: FlushState,
}

/// Other bytes for the start of hyper's next write, if that is as expected.
#[derive(Debug)]
pub(super) struct WriteSubstitution {
    pub(super) expected: &'static [u8],
    pub(super) replacement: Vec<u8>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) enum FlushState {
    #[default]
    Unwatched,
    Awaited,
    Done,
}

impl Http1Control {
    pub(crate) fn begin_incoming_body(&self) {
        self.incoming_bodies.fetch_add(1, Relaxed);
    }

    pub(crate) fn end_incoming_body(&self) {
        self.incoming_bodies.fetch_sub(1, Release);
        self.wake();
    }

    pub(crate) fn is_receiving(&self) -> bool {
        self.incoming_bodies.load(Acquire) > 0
    }

    pub(crate) fn has_peer_closed(&self) -> bool {
        self.has_peer_closed.load(Relaxed)
    }

    pub(crate) fn has_peer_reset(&self) -> bool {
        self.has_peer_reset.load(Relaxed)
    }

    pub(crate) fn blocked_since_ms(&self) -> Option<u64> {
        Some(self.blocked_since_ms.load(Relaxed)).filter(|since_ms| *since_ms != 0)
    }

    /// Closes the sending side once the current message has been written.
    pub(crate) fn shut_down(&self) {
        if !self.wants_shutdown.swap(true, Relaxed) {
            self.wake();
        }
    }

    pub(crate) fn is_shutting_down(&self) -> bool {
        self.wants_shutdown.load(Relaxed)
    }

    /// Whether the last message was cut in a way that an orderly close would hide.
    pub(crate) fn wants_reset(&self) -> bool {
        self.wants_reset.load(Relaxed)
    }

    pub(crate) async fn send_interim(&self, response: Response<()>) {
        self.edit(|edits| edits.insertion = emit_head(response.status(), response.headers()));
        poll_fn(|context| self.poll_flushed(context)).await;
    }

    /// Leaves the answer to `Expect` to the instance. Call it before the body is read.
    pub(crate) async fn suppress_continue(&self) {
        poll_fn(|context| self.poll_flushed(context)).await;
        self.substitute(AUTOMATIC_CONTINUE, Vec::new());
    }

    /// Waits until all that hyper has buffered so far has been written.
    pub(super) fn poll_flushed(&self, context: &mut Context<'_>) -> Poll<()> {
        self.edit(|edits| match edits.flush {
            FlushState::Unwatched => {
                edits.flush = FlushState::Awaited;
                context.waker().wake_by_ref();
                Poll::Pending
            }
            FlushState::Awaited => Poll::Pending,
            FlushState::Done => {
                edits.flush = FlushState::Unwatched;
                Poll::Ready(())
            }
        })
    }

    pub(super) fn substitute(&self, expected: &'static [u8], replacement: Vec<u8>) {
        self.edit(|edits| edits.substitution = Some(WriteSubstitution { expected, replacement }));
    }

    pub(super) fn has_edits(&self) -> bool {
        self.has_edits.load(Relaxed)
    }

    pub(super) fn edit<T>(&self, change: impl FnOnce(&mut WriteEdits) -> T) -> T {
        self.has_edits.store(true, Relaxed);
        change(&mut self.edits.lock())
    }

    pub(super) fn wake(&self) {
        if let Some(task) = self.task.get() {
            task.wake_by_ref();
        }
    }
}
