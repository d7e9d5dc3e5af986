//! The body of a response to a client, and the responses that the proxy makes itself.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderValue};
use hyper::{Response, StatusCode};
use overlay_routes::Reason;

use crate::clients::RequestPermit;
use crate::observe::{ProxyEvent, RequestRecord};
use crate::protocol::{BodyError, grpc};
use crate::upstream::DownloadBody;

/// The largest chunk of a body from memory, so that a slow client is seen to read on.
const CHUNK_BYTES: usize = 64 * 1024;

/// The origin of a body.
pub(crate) enum BodySource {
    Memory(Bytes),
    Backend(Box<DownloadBody>),
    /// Another source behind a filter.
    Filtered(Pin<Box<dyn Body<Data = Bytes, Error = BodyError> + Send>>),
}

impl Default for BodySource {
    fn default() -> Self {
        Self::Memory(Bytes::new())
    }
}

impl Body for BodySource {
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
pub(crate) type ProxyResponse = Response<BodySource>;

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
        *response.body_mut() = BodySource::Memory(format!("{}: {}\n", reason.name(), reason.meaning()).into());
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

/// Turns one of the proxy's own errors into a response that has only gRPC's trailers.
pub(crate) fn convert_for_grpc(response: &mut ProxyResponse, reason: Reason) {
    let status = grpc::GrpcStatus::of(response.status(), reason);
    *response.status_mut() = StatusCode::OK;
    *response.body_mut() = BodySource::default();

    let headers = response.headers_mut();
    headers.remove(header::CONTENT_LENGTH);
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(grpc::CONTENT_TYPE));
    headers.extend(status.trailers(&format!("{}: {}", reason.name(), reason.meaning())));
}

pub(crate) fn append_cookies(response: &mut ProxyResponse, cookies: Vec<HeaderValue>) {
    for cookie in cookies {
        response.headers_mut().append(header::SET_COOKIE, cookie);
    }
}

/// The body that a client gets. Its request is in flight until it has been sent.
pub(crate) struct ResponseBody {
    source: BodySource,
    /// `None` if a tunnel has taken the request over.
    request: Option<InFlightRequest>,
}

struct InFlightRequest {
    record: RequestRecord,
    _permit: Arc<RequestPermit>,
}

impl ResponseBody {
    /// It is boxed, because a response is moved many times.
    pub(crate) fn new(source: BodySource, record: RequestRecord, permit: Arc<RequestPermit>) -> Box<Self> {
        Box::new(Self { source, request: Some(InFlightRequest { record, _permit: permit }) })
    }

    pub(crate) fn tunnel() -> Box<Self> {
        Box::new(Self { source: BodySource::default(), request: None })
    }

    pub(crate) fn is_tunnel(&self) -> bool {
        self.request.is_none()
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { source, request: Some(request) } = self.get_mut() else { return Poll::Ready(None) };

        let frame = ready!(Pin::new(source).poll_frame(context));
        match &frame {
            Some(Ok(frame)) => request.record.sent_bytes += frame.data_ref().map_or(0, Bytes::len) as u64,
            Some(Err(_)) => request.record.series().count(ProxyEvent::ResponseCut),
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
