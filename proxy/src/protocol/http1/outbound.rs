//! A body that hyper sends. Its trailers are all written, and so is everything before an error.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::Version;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderMap};
use overlay_routes::headers::remove_connection_headers;

use super::control::Http1Control;
use super::emit_fields;
use crate::protocol::{BodyError, InstanceEnded};

/// The end of a chunked body without trailers (RFC 9112, section 7.1).
const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// A message that is due on a connection, or partly handed to hyper.
#[derive(Debug)]
pub(crate) struct OpenMessage {
    pub(crate) control: Arc<Http1Control>,
    version: Version,
}

impl OpenMessage {
    pub(crate) fn new(control: &Arc<Http1Control>, version: Version) -> Self {
        control.open_messages.fetch_add(1, Relaxed);
        control.expects_writes.store(true, Relaxed);
        Self { control: Arc::clone(control), version }
    }

    pub(crate) fn with_body<B>(self, body: B) -> OutboundBody<B> {
        OutboundBody { body, message: self, ending: None }
    }
}

impl Drop for OpenMessage {
    fn drop(&mut self) {
        self.control.open_messages.fetch_sub(1, Relaxed);
        if self.control.is_shutting_down() {
            self.control.wake();
        }
    }
}

#[derive(Debug)]
pub(crate) struct OutboundBody<B> {
    body: B,
    message: OpenMessage,
    /// The end of the body, while the rest is being flushed.
    ending: Option<BodyEnding>,
}

#[derive(Debug)]
enum BodyEnding {
    /// The last chunk with the trailers.
    Trailers(Vec<u8>),
    Error(BodyError),
}

impl<B: Body<Data = Bytes, Error = BodyError> + Unpin> Body for OutboundBody<B> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { body, message, ending } = self.get_mut();
        if ending.is_none() {
            *ending = match ready!(Pin::new(body).poll_frame(context)) {
                Some(Ok(frame)) if frame.is_trailers() => {
                    frame.into_trailers().ok().map(last_chunk).map(BodyEnding::Trailers)
                }
                Some(Err(error)) => Some(BodyEnding::Error(error)),
                data => return Poll::Ready(data),
            };
        }

        ready!(message.control.poll_flushed(context));
        match ending.take() {
            // A body that is not chunked ends without these bytes, and has no place for trailers.
            Some(BodyEnding::Trailers(bytes)) => message.control.substitute(LAST_CHUNK, bytes),
            Some(BodyEnding::Error(error)) => {
                // HTTP/1.0 ends a whole body by closing too.
                let needs_reset = message.version == Version::HTTP_10 || error.is::<InstanceEnded>();
                message.control.wants_reset.store(needs_reset, Relaxed);
                return Poll::Ready(Some(Err(error)));
            }
            None => {}
        }
        Poll::Ready(None)
    }

    fn is_end_stream(&self) -> bool {
        self.ending.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn last_chunk(mut trailers: HeaderMap) -> Vec<u8> {
    // A recipient that merges trailers into the head must not find framing there.
    remove_connection_headers(&mut trailers);
    trailers.remove(header::CONTENT_LENGTH);

    let mut bytes = b"0\r\n".to_vec();
    emit_fields(&trailers, &mut bytes);
    bytes
}
