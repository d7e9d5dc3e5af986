//! The client's end of one request: its body, and the return path for interim responses (RFC 9110, section 15.2).

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, SizeHint};
use hyper::header::{self, HeaderMap};
use hyper::http::request::Parts;
use hyper::{Response, StatusCode, Version};
use overlay_routes::headers::remove_connection_headers;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::timeout;

use super::BodyError;
use super::http1::Http1Control;
use super::inbound::InboundBody;
use crate::clients::{BodyDirection, ConnectionPermit, RequestPermit};

/// The most interim responses that wait for a client. They are hints, so further ones are dropped.
const MAX_INTERIM: usize = 16;
/// The memory of a field, besides its name and value.
const FIELD_BYTES: usize = 128;
/// How long the rest of a body is read after nobody wants it.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause in that, over HTTP/2. A reset costs the client nothing there, once it has seen the response.
const DISCARD_PAUSE: Duration = Duration::from_secs(2);
/// The most bytes of it over HTTP/2: four of the largest windows. A client must read to send that much, so it has the response by then.
const DISCARD_BYTES: usize = 64 << 20;

/// A request that has arrived. Its head is boxed, because each future that it passes would keep a copy.
#[derive(Debug)]
pub(crate) struct ClientRequest {
    pub(crate) head: Box<Parts>,
    pub(crate) body: RequestBody,
}

#[derive(Debug)]
pub(crate) struct Requester {
    pub(crate) permit: Arc<RequestPermit>,
    /// Its connection, if that is HTTP/1.
    http1: Option<Arc<Http1Control>>,
    takes_interim: bool,
    awaits_continue: AtomicBool,
    has_interim: AtomicBool,
    interim: Mutex<InterimResponses>,
}

#[derive(Debug, Default)]
struct InterimResponses {
    queue: VecDeque<Response<()>>,
    has_continued: bool,
    /// Whether that 100 was the proxy's own.
    is_invited_by_proxy: bool,
}

impl Requester {
    /// Counts a request that has just arrived, and ties its body to it.
    pub(crate) fn receive(
        head: Box<Parts>,
        mut source: InboundBody,
        connection: &Arc<ConnectionPermit>,
        http1: Option<Arc<Http1Control>>,
    ) -> ClientRequest {
        let field_bytes: usize = head.headers.values().map(|value| FIELD_BYTES + value.len()).sum();
        let target_bytes = head.uri.path_and_query().map_or(0, |target| target.as_str().len());
        let permit = connection.begin_request(head.version, target_bytes + field_bytes);
        source.charge_to(&permit, BodyDirection::Upload);

        let takes_interim = head.version != Version::HTTP_10;
        let awaits_continue = takes_interim && !source.is_end_stream() && expects_continue(&head.headers);
        let requester = Self {
            permit,
            http1,
            takes_interim,
            awaits_continue: awaits_continue.into(),
            has_interim: AtomicBool::new(false),
            interim: Mutex::default(),
        };
        let body = RequestBody { source, requester: Arc::new(requester), has_failed: false };
        ClientRequest { head, body }
    }

    /// Whether the client holds its body back until it gets a 100.
    pub(crate) fn awaits_continue(&self) -> bool {
        self.awaits_continue.load(Relaxed)
    }

    /// Whether the client has sent its whole request, and then closed its side of the connection.
    pub(crate) fn has_closed(&self) -> bool {
        self.http1.as_ref().is_some_and(|control| control.has_peer_closed())
    }

    /// Answers `Expect` in place of the instance.
    pub(crate) fn invite_body(&self) {
        self.interim.lock().is_invited_by_proxy = true;
        self.inform(StatusCode::CONTINUE, HeaderMap::new());
    }

    pub(crate) fn was_invited_by_instance(&self) -> bool {
        let interim = self.interim.lock();
        interim.has_continued && !interim.is_invited_by_proxy
    }

    /// Queues an interim response for the client.
    pub(crate) fn inform(&self, status: StatusCode, mut headers: HeaderMap) {
        let mut interim = self.interim.lock();
        if !self.takes_interim || status == StatusCode::SWITCHING_PROTOCOLS || interim.queue.len() >= MAX_INTERIM {
            return;
        }
        if status == StatusCode::CONTINUE {
            // After a second one, some clients would send their body again.
            if std::mem::replace(&mut interim.has_continued, true) {
                return;
            }
            self.awaits_continue.store(false, Relaxed);
        }

        remove_connection_headers(&mut headers);
        headers.remove(header::CONTENT_LENGTH);
        let mut response = Response::new(());
        *response.status_mut() = status;
        *response.headers_mut() = headers;

        interim.queue.push_back(response);
        self.has_interim.store(true, Relaxed);
        self.permit.wake_task();
    }

    pub(crate) fn take_interim(&self) -> Option<Response<()>> {
        if self.has_interim.load(Relaxed) { self.interim.lock().queue.pop_front() } else { None }
    }
}

fn expects_continue(headers: &HeaderMap) -> bool {
    headers.get_all(header::EXPECT).iter().any(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// The body of a client's request.
///
/// If it is dropped early, its rest is read and discarded. Many clients read no response until they have sent
/// everything, and would see only a reset (RFC 9112, section 9.6).
#[derive(Debug)]
pub(crate) struct RequestBody {
    source: InboundBody,
    pub(crate) requester: Arc<Requester>,
    has_failed: bool,
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = ready!(Pin::new(&mut this.source).poll_frame(context));

        this.has_failed |= matches!(frame, Some(Err(_)));
        this.requester.awaits_continue.store(false, Relaxed);
        if let Some(control) = &this.requester.http1
            && this.source.is_end_stream()
        {
            control.end_incoming_body();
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

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.source.is_end_stream() || self.has_failed {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn(discard(std::mem::take(&mut self.source), Arc::clone(&self.requester)));
        }
    }
}

async fn discard(mut body: InboundBody, requester: Arc<Requester>) {
    let pause = if requester.http1.is_some() { DISCARD_TIMEOUT } else { DISCARD_PAUSE };
    let mut allowed_bytes = if requester.http1.is_some() { usize::MAX } else { DISCARD_BYTES };
    let reading = async {
        while allowed_bytes > 0
            && let Ok(Some(Ok(frame))) = timeout(pause, body.frame()).await
        {
            allowed_bytes = allowed_bytes.saturating_sub(frame.data_ref().map_or(0, Bytes::len));
        }
    };
    requester.permit.evicted.unless_raised(timeout(DISCARD_TIMEOUT, reading)).await;

    if let Some(control) = &requester.http1
        && body.is_end_stream()
    {
        control.end_incoming_body();
    }
}
