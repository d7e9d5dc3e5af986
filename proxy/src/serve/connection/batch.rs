//! Gathers the small frames that a connection of HTTP/2 emits in one poll, and sends them in one write.
//!
//! h2 flushes after nearly every DATA frame, which would cost each response a TLS record, a system call and a packet.
//! No frame waits for a later one: the connection's task calls [`BatchedStream::poll_send`] after each poll of h2.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The most bytes of a batch. They fill one TLS record.
const MAX_BYTES: usize = 16 * 1024;

/// A stream that h2 uses through a reference. Only one task takes the lock.
pub(super) struct BatchedStream<S>(Mutex<BatchWriter<S>>);

struct BatchWriter<S> {
    stream: S,
    batch: Vec<u8>,
    state: BatchState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BatchState {
    Flushed,
    Gathering,
    /// Bytes are on their way out. Further writes wait for them, so that a slow client holds h2 back.
    Sending,
}

impl<S: AsyncWrite + Unpin> BatchedStream<S> {
    pub(super) fn new(stream: S) -> Self {
        Self(Mutex::new(BatchWriter { stream, batch: Vec::new(), state: BatchState::Flushed }))
    }

    /// Writes the batch, and flushes the stream.
    pub(super) fn poll_send(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.0.lock().poll_send(context)
    }
}

impl<S: AsyncWrite + Unpin> BatchWriter<S> {
    fn poll_write(&mut self, context: &mut Context<'_>, parts: &[IoSlice<'_>]) -> Poll<io::Result<usize>> {
        let length: usize = parts.iter().map(|part| part.len()).sum();
        if self.state == BatchState::Sending || self.batch.len() + length > MAX_BYTES {
            ready!(self.poll_send(context))?;
        }

        if length > MAX_BYTES {
            let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, parts))?;
            self.state = BatchState::Sending;
            return Poll::Ready(Ok(written));
        }

        self.batch.reserve_exact(MAX_BYTES - self.batch.len());
        for part in parts {
            self.batch.extend_from_slice(part);
        }
        self.state = BatchState::Gathering;
        Poll::Ready(Ok(length))
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.state == BatchState::Flushed {
            return Poll::Ready(Ok(()));
        }
        self.state = BatchState::Sending;

        while !self.batch.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.batch))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.batch.drain(..written);
        }
        // An idle connection keeps no buffer.
        self.batch = Vec::new();

        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.state = BatchState::Flushed;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for &BatchedStream<S> {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for &BatchedStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.0.lock().poll_write(context, parts)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut writer = self.0.lock();
        match writer.state {
            BatchState::Flushed | BatchState::Gathering => Poll::Ready(Ok(())),
            BatchState::Sending => writer.poll_send(context),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut writer = self.0.lock();
        ready!(writer.poll_send(context))?;
        Pin::new(&mut writer.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn flushed_frames_leave_together_at_the_end_of_the_turn() {
        let mut stream = &BatchedStream::new(Vec::new());
        for frame in [b"one", b"two"] {
            stream.write_all(frame).await.unwrap();
            stream.flush().await.unwrap();
        }
        assert_eq!(stream.0.lock().stream, b"");

        std::future::poll_fn(|context| stream.poll_send(context)).await.unwrap();
        assert_eq!(stream.0.lock().stream, b"onetwo");
        assert_eq!(stream.0.lock().batch.capacity(), 0);
    }

    #[tokio::test]
    async fn client_that_does_not_read_holds_up_further_frames() {
        let (near, _far) = duplex(1);
        let mut stream = &BatchedStream::new(near);
        stream.write_all(b"one").await.unwrap();

        let mut context = Context::from_waker(Waker::noop());
        assert!(stream.poll_send(&mut context).is_pending());
        assert!(Pin::new(&mut stream).poll_write(&mut context, b"two").is_pending());
    }

    #[tokio::test]
    async fn small_and_large_frames_reach_a_slow_client_in_order() {
        let lengths = [9, MAX_BYTES - 9, 1, MAX_BYTES + 1, 100, MAX_BYTES, 3 * MAX_BYTES, 5];
        let frames: Vec<Vec<u8>> = (0..).zip(lengths).map(|(number, length)| vec![number; length]).collect();
        let (near, mut far) = duplex(1000);

        let writing = async {
            let mut stream = &BatchedStream::new(near);
            for frame in &frames {
                stream.write_all(frame).await?;
            }
            stream.shutdown().await
        };
        let mut received = Vec::new();
        tokio::try_join!(writing, far.read_to_end(&mut received)).unwrap();

        assert!(received == frames.concat());
    }
}
