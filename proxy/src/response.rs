//! The body of a response to a client, and the responses that the proxy makes itself.

use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode, Version};
use overlay_routes::Reason;

use crate::clients::RequestPermit;
use crate::observe::{Event, Record};
use crate::upstream::{BodyError, Download};

/// The largest chunk of a body from memory, so that a slow client is seen to read on.
const CHUNK_BYTES: usize = 64 * 1024;

/// The largest chunk that a connection of HTTP/2 may keep without its request counting as in flight.
const UNCOUNTED_BYTES: usize = 2048;

/// The origin of a body.
pub(crate) enum Source {
    Memory(Bytes),
    Backend(Download),
    /// Another source behind a filter.
    Filtered(Pin<Box<dyn Body<Data = Bytes, Error = BodyError> + Send>>),
}

impl Default for Source {
    fn default() -> Self {
        Self::Memory(Bytes::new())
    }
}

impl Body for Source {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self.get_mut() {
            Self::Memory(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Memory(bytes) => {
                let chunk = bytes.split_to(bytes.len().min(CHUNK_BYTES));
                Poll::Ready(Some(Ok(Frame::data(chunk))))
            }
            Self::Backend(download) => Pin::new(download).poll_frame(context),
            Self::Filtered(body) => body.as_mut().poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Memory(bytes) => bytes.is_empty(),
            Self::Backend(download) => download.is_end_stream(),
            Self::Filtered(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Memory(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Backend(download) => download.size_hint(),
            Self::Filtered(body) => body.size_hint(),
        }
    }
}

/// A response within the pipeline. A local one carries its [`Reason`] as an extension.
pub(crate) type ProxyResponse = Response<Source>;

/// A response that ends a request before it reaches its service: a refusal, a redirect, or the like.
pub(crate) struct EarlyResponse(Box<ProxyResponse>);

impl EarlyResponse {
    pub(crate) fn into_response(self) -> ProxyResponse {
        *self.0
    }
}

impl From<ProxyResponse> for EarlyResponse {
    fn from(response: ProxyResponse) -> Self {
        Self(Box::new(response))
    }
}

impl From<Reason> for EarlyResponse {
    fn from(reason: Reason) -> Self {
        local_response(reason).into()
    }
}

/// A response that the proxy makes itself.
pub(crate) fn local_response(reason: Reason) -> ProxyResponse {
    let status = reason.status();
    let mut response = ProxyResponse::default();
    *response.status_mut() = status;

    if status != StatusCode::NO_CONTENT && !status.is_redirection() {
        *response.body_mut() = Source::Memory(format!("{}: {}\n", reason.name(), reason.meaning()).into());
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    }
    with_reason(response, reason)
}

/// Marks a response as the proxy's own.
pub(crate) fn with_reason(mut response: ProxyResponse, reason: Reason) -> ProxyResponse {
    response.headers_mut().append("proxy-status", HeaderValue::from_static(reason.proxy_status()));
    response.extensions_mut().insert(reason);
    response
}

/// A local response with one more header.
pub(crate) fn local_response_with(reason: Reason, name: header::HeaderName, value: HeaderValue) -> ProxyResponse {
    let mut response = local_response(reason);
    response.headers_mut().insert(name, value);
    response
}

pub(crate) fn append_cookies(response: &mut ProxyResponse, cookies: Vec<HeaderValue>) {
    for cookie in cookies {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// The body that a client gets. Its request is in flight until it has been sent.
pub(crate) struct ResponseBody {
    source: Source,
    /// `None` if a tunnel has taken the request over.
    request: Option<InFlight>,
}

struct InFlight {
    record: Record,
    permit: RequestPermit,
    version: Version,
    /// The place where queued chunks keep the permit. HTTP/2 drops a body as soon as it has queued the last chunk.
    queued_permit: Option<Arc<OnceLock<RequestPermit>>>,
}

/// A chunk that keeps its request within the limits until it is written.
struct QueuedChunk {
    bytes: Bytes,
    _permit: Arc<OnceLock<RequestPermit>>,
}

impl AsRef<[u8]> for QueuedChunk {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl InFlight {
    /// Accounts for a frame that goes to the connection.
    fn track(&mut self, frame: &mut Frame<Bytes>) {
        self.permit.mark_unread();
        let Some(data) = frame.data_mut() else { return };
        self.record.sent_bytes += data.len() as u64;

        if self.version == Version::HTTP_2 && data.len() > UNCOUNTED_BYTES {
            let permit = Arc::clone(self.queued_permit.get_or_insert_default());
            *data = Bytes::from_owner(QueuedChunk { bytes: std::mem::take(data), _permit: permit });
        }
    }
}

impl ResponseBody {
    pub(crate) fn new(source: Source, record: Record, mut permit: RequestPermit, version: Version) -> Self {
        // A connection asks for the body at once, unless its client has stopped reading.
        if version == Version::HTTP_2 {
            permit.mark_unread();
        }
        Self { source, request: Some(InFlight { record, permit, version, queued_permit: None }) }
    }

    pub(crate) fn empty() -> Self {
        Self { source: Source::default(), request: None }
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        let queued = self.request.take_if(|request| request.queued_permit.is_some());
        if let Some(InFlight { mut permit, queued_permit: Some(place), .. }) = queued {
            permit.mark_unread();
            let _ = place.set(permit);
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { source, request: Some(request) } = self.get_mut() else { return Poll::Ready(None) };
        request.permit.mark_read();

        let mut frame = ready!(Pin::new(source).poll_frame(context));
        match &mut frame {
            Some(Ok(frame)) => request.track(frame),
            Some(Err(_)) => request.record.series().count(Event::ResponseCut),
            None => {}
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.source.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.source.size_hint()
    }
}
