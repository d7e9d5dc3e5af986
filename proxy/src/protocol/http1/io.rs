//! The socket as hyper sees it.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, Bytes};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::control::{FlushState, Http1Control};
use crate::clock::now_ms;
use crate::stream::MaybeTlsStream;

/// The other end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Http1Peer {
    Client,
    Server,
}

#[derive(Debug)]
pub(crate) struct Http1Io {
    pub(crate) stream: MaybeTlsStream,
    peer: Http1Peer,
    control: Arc<Http1Control>,
    /// The proxy's own bytes, which go out before any more of hyper's.
    unwritten: Bytes,
    /// A byte that was read in looking for the end of the stream.
    pub(crate) peeked: Option<u8>,
    /// Whether writing has ended, by a shutdown or by an error.
    is_write_closed: bool,
    /// The status of the bare error that hyper wanted to send for a request that it could not parse.
    pub(crate) withheld_status: Option<hyper::StatusCode>,
}

impl Http1Io {
    pub(crate) fn new(stream: MaybeTlsStream, peer: Http1Peer, control: &Arc<Http1Control>) -> Self {
        Self {
            stream,
            peer,
            control: Arc::clone(control),
            unwritten: Bytes::new(),
            peeked: None,
            is_write_closed: false,
            withheld_status: None,
        }
    }

    /// Returns how many bytes at the start of a write are dealt with, without being sent.
    fn intercept(&mut self, bytes: &[u8]) -> Option<usize> {
        if self.is_write_closed {
            return Some(bytes.len());
        }

        if self.control.has_edits()
            && let Some(substitution) = self.control.edit(|edits| edits.substitution.take())
            && bytes.starts_with(substitution.expected)
        {
            self.unwritten = substitution.replacement.into();
            return Some(substitution.expected.len());
        }

        // hyper writes nothing else while no response is due.
        if self.peer == Http1Peer::Client && !self.control.expects_writes.load(Relaxed) {
            let status = bytes.split(|byte| *byte == b' ').nth(1)?;
            self.withheld_status = Some(status.try_into().ok()?);
            return Some(bytes.len());
        }
        None
    }

    fn poll_unwritten(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unwritten.is_empty() && !self.is_write_closed {
            let result = Pin::new(&mut self.stream).poll_write(context, &self.unwritten);
            let written = ready!(self.note_write(result, 0))?;
            self.unwritten.advance(written);
        }
        Poll::Ready(Ok(()))
    }

    /// Notes whether the peer reads, and hides a server's refusal to. It may have responded before it closed, and hyper
    /// would give up without reading that.
    fn note_write<T>(&mut self, result: Poll<io::Result<T>>, as_if_written: T) -> Poll<io::Result<T>> {
        if result.is_ready() {
            self.control.blocked_since_ms.store(0, Relaxed);
        } else if self.control.blocked_since_ms().is_none() {
            self.control.blocked_since_ms.store(now_ms(), Relaxed);
        }

        if self.peer == Http1Peer::Server && matches!(result, Poll::Ready(Err(_))) {
            self.is_write_closed = true;
            self.control.wants_shutdown.store(true, Relaxed);
            return Poll::Ready(Ok(as_if_written));
        }
        result
    }

    /// Notices a client that closes while it waits for its response. hyper does not read at that time.
    fn watch_for_close(&mut self, context: &mut Context<'_>) {
        if self.peeked.is_some() || self.control.has_peer_closed() || self.control.is_receiving() {
            return;
        }

        let mut byte = [0];
        let mut buffer = ReadBuf::new(&mut byte);
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(context, &mut buffer) {
            // TLS reports a close without its final alert as an unexpected end.
            let is_reset = result.is_err_and(|error| error.kind() != io::ErrorKind::UnexpectedEof);
            self.control.has_peer_reset.store(is_reset, Relaxed);
            self.peeked = buffer.filled().first().copied();
            self.control.has_peer_closed.store(self.peeked.is_none(), Relaxed);
            context.waker().wake_by_ref();
        }
    }

    fn poll_flush_edits(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_unwritten(context))?;
        self.unwritten = self.control.edit(|edits| std::mem::take(&mut edits.insertion)).into();
        self.poll_unwritten(context)
    }

    fn report_flush(&self, context: &Context<'_>) {
        self.control.edit(|edits| {
            if edits.flush == FlushState::Awaited {
                edits.flush = FlushState::Done;
                context.waker().wake_by_ref();
            }
        });
    }
}

impl AsyncRead for Http1Io {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if buffer.remaining() > 0
            && let Some(byte) = this.peeked.take()
        {
            buffer.put_slice(&[byte]);
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut this.stream).poll_read(context, buffer)
    }
}

impl AsyncWrite for Http1Io {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        ready!(this.poll_unwritten(context))?;

        let Some(first) = parts.iter().find(|part| !part.is_empty()) else { return Poll::Ready(Ok(0)) };
        if let Some(length) = this.intercept(first) {
            return Poll::Ready(Ok(length));
        }
        let result = Pin::new(&mut this.stream).poll_write_vectored(context, parts);
        this.note_write(result, first.len())
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        this.control.task.get_or_init(|| context.waker().clone());

        if this.control.has_edits() {
            ready!(this.poll_flush_edits(context))?;
        }
        if !this.is_write_closed {
            let result = Pin::new(&mut this.stream).poll_flush(context);
            ready!(this.note_write(result, ()))?;
        }
        if this.control.has_edits() {
            this.report_flush(context);
        }

        if this.control.open_messages.load(Relaxed) == 0 {
            this.control.expects_writes.store(false, Relaxed);
            if this.control.is_shutting_down() {
                return Pin::new(this).poll_shutdown(context);
            }
        } else if this.peer == Http1Peer::Client {
            this.watch_for_close(context);
        }
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if !this.is_write_closed && this.withheld_status.is_none() {
            let result = Pin::new(&mut this.stream).poll_shutdown(context);
            ready!(this.note_write(result, ()))?;
            this.is_write_closed = true;
        }
        Poll::Ready(Ok(()))
    }
}
