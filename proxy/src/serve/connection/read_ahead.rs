//! Collects the start of a response's body, so that a short one can leave together with its head.

use std::collections::VecDeque;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame};
use tokio::time::timeout;

use crate::protocol::BodyError;
use crate::response::ResponseBody;

/// The longest delay of the head.
const MAX_DELAY: Duration = Duration::from_millis(50);
/// Enough for a usual error page.
const MAX_BYTES: usize = 16 * 1024;
/// Each frame may keep a read buffer alive.
const MAX_FRAMES: usize = 4;

type NextFrame = Option<Result<Frame<Bytes>, BodyError>>;

pub(super) struct ReadAhead {
    start: VecDeque<NextFrame>,
    rest: Box<ResponseBody>,
}

impl ReadAhead {
    pub(super) fn new(body: Box<ResponseBody>) -> Self {
        Self { start: VecDeque::new(), rest: body }
    }

    /// Reads until the body ends, or a limit is reached.
    pub(super) async fn fill(&mut self) {
        let reading = async {
            let mut read_bytes = 0;
            while read_bytes < MAX_BYTES && self.start.len() < MAX_FRAMES && !self.rest.is_end_stream() {
                let next = self.rest.frame().await;
                let length = match &next {
                    Some(Ok(frame)) => frame.data_ref().map(Bytes::len),
                    Some(Err(_)) | None => None,
                };
                self.start.push_back(next);

                let Some(length) = length else { return };
                read_bytes += length;
            }
        };
        let _ = timeout(MAX_DELAY, reading).await;
    }
}

impl Body for ReadAhead {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<NextFrame> {
        match self.start.pop_front() {
            Some(next) => Poll::Ready(next),
            None => Pin::new(&mut self.rest).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.start.is_empty() && self.rest.is_end_stream()
    }
}
