//! A client's socket below HTTP/2. It tells its permit whether writes are held up, and yields to other tasks.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::stream::MaybeTlsStream;

/// The bytes that a connection reads before other tasks run. h2 would read megabytes at a time, and a crowd of uploads
/// would then starve both the other clients and the check of memory.
const YIELD_AFTER_BYTES: usize = 128 * 1024;

pub(super) struct WatchedStream<'a> {
    stream: MaybeTlsStream,
    is_blocked: &'a AtomicBool,
    /// The bytes that it has read since it last waited.
    bytes_since_yield: usize,
}

impl<'a> WatchedStream<'a> {
    pub(super) fn new(stream: MaybeTlsStream, is_blocked: &'a AtomicBool) -> Self {
        Self { stream, is_blocked, bytes_since_yield: 0 }
    }

    fn watch<T>(&mut self, write: impl FnOnce(Pin<&mut MaybeTlsStream>) -> Poll<T>) -> Poll<T> {
        let result = write(Pin::new(&mut self.stream));
        self.is_blocked.store(result.is_pending(), Relaxed);
        result
    }
}

impl AsyncRead for WatchedStream<'_> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let bytes_since_yield = std::mem::take(&mut self.bytes_since_yield);
        if bytes_since_yield >= YIELD_AFTER_BYTES {
            // Unlike a plain wake-up, this also lets timers and other sockets be polled first.
            let _ = pin!(tokio::task::yield_now()).poll(context);
            return Poll::Pending;
        }

        let filled_before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.bytes_since_yield = bytes_since_yield + buffer.filled().len() - filled_before;
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedStream<'_> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.watch(|stream| stream.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.watch(|stream| stream.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watch(|stream| stream.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.watch(|stream| stream.poll_shutdown(context))
    }
}
