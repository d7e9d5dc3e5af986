//! One type for all connections, with and without TLS, so that hyper is compiled once.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_rustls::TlsStream;

use crate::socket::Socket;

/// The most bytes that are copied together for one write.
const JOINED_BYTES: usize = 4096;

#[derive(Debug)]
pub(crate) enum MaybeTlsStream {
    /// A connection, and the bytes that were read from it to tell its protocol.
    Plain(Socket, Bytes),
    Tls(Box<TlsStream<Socket>>),
}

impl MaybeTlsStream {
    /// See [`Socket::reset`].
    pub(crate) fn reset(self) {
        match self {
            Self::Plain(socket, _) => socket.reset(),
            Self::Tls(stream) => match *stream {
                TlsStream::Client(stream) => stream.into_inner().0.reset(),
                TlsStream::Server(stream) => stream.into_inner().0.reset(),
            },
        }
    }
}

macro_rules! either {
    ($stream:expr, $inner:ident => $call:expr) => {
        match $stream.get_mut() {
            MaybeTlsStream::Plain($inner, _) => {
                let $inner = Pin::new($inner);
                $call
            }
            MaybeTlsStream::Tls($inner) => {
                let $inner = Pin::new(&mut **$inner);
                $call
            }
        }
    };
}

impl AsyncRead for MaybeTlsStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if let Self::Plain(_, early) = &mut *self
            && !early.is_empty()
        {
            buffer.put_slice(&early.split_to(early.len().min(buffer.remaining())));
            if early.is_empty() {
                *early = Bytes::new();
            }
            return Poll::Ready(Ok(()));
        }
        either!(self, inner => inner.poll_read(context, buffer))
    }
}

impl AsyncWrite for MaybeTlsStream {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        either!(self, inner => inner.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        // For a short message, copying it together and `send` cost less than `writev`.
        if parts.len() > 1 && matches!(*self, Self::Plain(..)) {
            let length: usize = parts.iter().map(|part| part.len()).sum();
            if length <= JOINED_BYTES {
                let mut joined = Vec::with_capacity(length);
                parts.iter().for_each(|part| joined.extend_from_slice(part));
                return self.poll_write(context, &joined);
            }
        }
        either!(self, inner => inner.poll_write_vectored(context, parts))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, inner => inner.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, inner => inner.poll_shutdown(context))
    }
}
