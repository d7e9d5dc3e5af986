//! A body that is compressed as it streams. Whatever the instance has sent is passed on as soon as it pauses.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::{Acquire, Release};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use super::encoder::GzipEncoder;
use crate::protocol::BodyError;
use crate::response::BodySource;

/// The most bytes that are compressed before other requests get to run.
const YIELD_AFTER_BYTES: usize = 128 * 1024;
/// The output that is worth a chunk while more input keeps coming.
const MIN_CHUNK_BYTES: usize = 1024;
/// The longest that input waits for more. On a busy thread, a slow stream can have a chunk at every poll.
const MAX_DELAY: Duration = Duration::from_millis(50);

pub(super) struct GzipBody {
    source: BodySource,
    /// `None` after the end.
    encoder: Option<GzipEncoder>,
    /// When the oldest input arrived that has not been flushed.
    unflushed_since: Option<Instant>,
    /// The wait for more input before a flush. The instance's connection hands over one chunk each time it runs, so
    /// an empty source does not yet mean a pause. Each needless flush would cost time and bytes.
    grace: Option<Arc<PendingYield>>,
    /// The trailers or the error that follows the last chunk.
    ending: Option<Result<Frame<Bytes>, BodyError>>,
    _permit: SemaphorePermit<'static>,
}

impl GzipBody {
    pub(super) fn new(source: BodySource, permit: SemaphorePermit<'static>) -> Self {
        let encoder = Some(GzipEncoder::new(source.size_hint().exact()));
        Self { source, encoder, unflushed_since: None, grace: None, ending: None, _permit: permit }
    }
}

impl Body for GzipBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let mut taken = 0;
        let data = |bytes| Poll::Ready(Some(Ok(Frame::data(bytes))));

        while let Some(encoder) = &mut this.encoder {
            if encoder.output_bytes() >= MIN_CHUNK_BYTES && !this.source.is_end_stream() {
                return data(encoder.take_output());
            }
            if taken >= YIELD_AFTER_BYTES {
                context.waker().wake_by_ref();
                return Poll::Pending;
            }

            let Poll::Ready(frame) = Pin::new(&mut this.source).poll_frame(context) else {
                let Some(since) = this.unflushed_since else { return Poll::Pending };
                let grace = this.grace.get_or_insert_with(|| PendingYield::start(context));
                if !grace.is_over() && since.elapsed() < MAX_DELAY {
                    return Poll::Pending;
                }

                this.unflushed_since = None;
                encoder.flush()?;
                return data(encoder.take_output());
            };

            match frame {
                Some(Ok(frame)) if frame.is_data() => {
                    let chunk = frame.into_data().unwrap_or_default();
                    encoder.write(&chunk)?;
                    this.unflushed_since.get_or_insert_with(Instant::now);
                    this.grace = None;
                    taken += chunk.len();
                }
                ending => {
                    // A body that was cut must not look whole.
                    if matches!(ending, Some(Err(_))) {
                        encoder.flush()?;
                    } else {
                        encoder.finish()?;
                    }

                    let rest = encoder.take_output();
                    this.encoder = None;
                    this.ending = ending;
                    return data(rest);
                }
            }
        }
        Poll::Ready(this.ending.take())
    }

    fn is_end_stream(&self) -> bool {
        self.encoder.is_none() && self.ending.is_none()
    }
}

/// A wait until the other ready tasks have run.
///
/// tokio's `yield_now` ends at its second poll, and hyper polls a body twice in a row. This ends at the wake-up.
struct PendingYield {
    task: Waker,
    is_over: AtomicBool,
}

impl PendingYield {
    fn start(context: &Context<'_>) -> Arc<Self> {
        let this = Arc::new(Self { task: context.waker().clone(), is_over: AtomicBool::new(false) });
        let waker = Waker::from(Arc::clone(&this));

        let _ = pin!(tokio::task::yield_now()).poll(&mut Context::from_waker(&waker));
        this
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Acquire)
    }
}

impl Wake for PendingYield {
    fn wake(self: Arc<Self>) {
        self.is_over.store(true, Release);
        self.task.wake_by_ref();
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{Semaphore, mpsc};

    use super::*;

    struct Lines(mpsc::Receiver<Bytes>);

    impl Body for Lines {
        type Data = Bytes;
        type Error = BodyError;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            context: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
            self.0.poll_recv(context).map(|line| line.map(Frame::data).map(Ok))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stream_with_a_line_in_every_turn_is_flushed_in_time() {
        static PERMITS: Semaphore = Semaphore::const_new(1);
        let (sender, lines) = mpsc::channel(1);
        let mut body = GzipBody::new(BodySource::Filtered(Box::pin(Lines(lines))), PERMITS.try_acquire().unwrap());

        for is_due in [false, false, true] {
            sender.try_send("a line\n".into()).unwrap();
            let polled = Pin::new(&mut body).poll_frame(&mut Context::from_waker(Waker::noop()));
            assert_eq!(polled.is_ready(), is_due);
            tokio::time::advance(MAX_DELAY / 2).await;
        }
    }
}
