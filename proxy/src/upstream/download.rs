//! The body of an instance's response. It fails after too long a silence, and frees its connection once both bodies have ended.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use tokio::time::{Instant, Sleep, sleep};

use super::BodyError;
use super::lease::Lease;
use super::upload::Upload;

#[derive(Debug)]
pub(crate) struct Download {
    source: Incoming,
    lease: Lease,
    upload: Option<Upload>,
    idle_timeout: Duration,
    /// Made only if the body has to wait, which a short one does not.
    timer: Option<Pin<Box<Sleep>>>,
    /// Since when it waits.
    silent_since: Option<Instant>,
    has_ended: bool,
}

impl Download {
    pub(super) fn new(source: Incoming, lease: Lease, upload: Option<Upload>, idle_timeout: Duration) -> Self {
        Self { source, lease, upload, idle_timeout, timer: None, silent_since: None, has_ended: false }
    }

    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let since = *self.silent_since.get_or_insert_with(Instant::now);
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(self.idle_timeout)));

        loop {
            ready!(timer.as_mut().poll(context));
            let active = self.upload.as_ref().map_or(since, |upload| since.max(upload.progress().last_read));
            if active + self.idle_timeout <= Instant::now() {
                return Poll::Ready(());
            }
            timer.as_mut().reset(active + self.idle_timeout);
        }
    }
}

impl Body for Download {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let Poll::Ready(frame) = Pin::new(&mut this.source).poll_frame(context) else {
            return this.poll_silence(context).map(|()| Some(Err("the instance has been silent for too long".into())));
        };

        // hyper takes a reset with NO_ERROR for the end, even in the middle of a body.
        if frame.is_none() && this.lease.stream.is_some() && !this.source.is_end_stream() {
            return Poll::Ready(Some(Err("the instance has reset its answer".into())));
        }

        this.silent_since = None;
        this.has_ended = frame.is_none();
        if matches!(frame, Some(Err(_))) {
            this.lease.connection = None;
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}

impl Drop for Download {
    fn drop(&mut self) {
        if self.is_end_stream() && self.upload.as_ref().is_none_or(|upload| upload.progress().is_sent) {
            self.lease.keep_connection();
        }
    }
}
