//! Serves a connection of HTTP/1.1, and closes it in stages so that its last response arrives (RFC 9112, section 9.6).

use std::convert::Infallible;
use std::future::poll_fn;
use std::io;
use std::ops::ControlFlow;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Poll;
use std::time::Duration;

use hyper::body::{Body as _, Incoming};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::server::conn::http1::Builder;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode, Version};
use hyper_util::rt::TokioIo;
use overlay_routes::Reason;
use overlay_routes::normalise::has_token;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, timeout};

use super::watchdog::{ConnectionWatchdog, WatchdogAction};
use super::{MAX_HEAD_BYTES, pin_on_heap};
use crate::observe::RequestRecord;
use crate::protocol::http1::{Http1Control, Http1Io, Http1Peer, OpenMessage, OutboundBody, emit_head};
use crate::protocol::{ClientRequest, InboundBody, MAX_FIELDS, Requester};
use crate::request::{self, CallerConnection};
use crate::response::{ResponseBody, local_response};
use crate::shared::SharedState;
use crate::stream::MaybeTlsStream;

/// The most bytes of a response that wait for the client.
const BUFFER_BYTES: usize = 128 * 1024;
/// How long a closing connection is still read.
const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// The silence that ends that earlier.
const LINGER_PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn serve(shared: &'static SharedState, stream: MaybeTlsStream, caller: Arc<CallerConnection>) {
    let control = Arc::new(Http1Control::default());
    let service = service_fn(|request: Request<Incoming>| {
        let message = OpenMessage::new(&control, request.version());
        if !request.body().is_end_stream() {
            control.begin_incoming_body();
        }
        let (head, body) = request.into_parts();
        let body = InboundBody::http1(body);
        let request = Requester::receive(Box::new(head), body, &caller.permit, Some(Arc::clone(&control)));

        pin_on_heap(|| respond(shared, &caller, request, message))
    });
    let mut connection = Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .max_header_size(MAX_HEAD_BYTES)
        .max_headers(MAX_FIELDS)
        .preserve_header_case(true)
        .half_close(true)
        .auto_date_header(!caller.is_in_mesh())
        .serve_connection(TokioIo::new(Http1Io::new(stream, Http1Peer::Client, &control)), service)
        .with_upgrades();

    let serving = ConnectionWatchdog::new(shared, &caller, Some(&control)).run(|context, verdict| {
        if verdict == WatchdogAction::Close {
            Pin::new(&mut connection).graceful_shutdown();
        }
        let polled = Pin::new(&mut connection).poll(context);
        caller.permit.is_blocked.store(control.blocked_since_ms().is_some(), Relaxed);
        polled
    });
    let result = serving.await;
    let was_busy = !caller.permit.is_idle() || control.blocked_since_ms().is_some();

    // A tunnel has taken the socket, if there is none.
    let Some(parts) = connection.into_parts() else { return };
    let Http1Io { stream, peeked, withheld_status, .. } = parts.io.into_inner();
    if control.wants_reset() || result.is_none() && was_busy {
        return stream.reset();
    }

    let final_response = match (result, withheld_status) {
        (Some(Err(error)), Some(status)) => refuse_unparsable(shared, &caller, status, &error),
        _ if control.is_receiving() || peeked.is_some() || !parts.read_buf.is_empty() => Vec::new(),
        _ => return,
    };
    let closing = Box::pin(timeout(LINGER_TIMEOUT, linger(stream, final_response)));
    caller.permit.evicted.unless_raised(closing).await;
}

async fn respond(
    shared: &'static SharedState,
    caller: &CallerConnection,
    request: ClientRequest,
    message: OpenMessage,
) -> Result<Response<OutboundBody<Box<ResponseBody>>>, Infallible> {
    let control = &message.control;
    let requester = Arc::clone(&request.body.requester);
    let is_chunked = control.is_receiving() && request.body.size_hint().exact().is_none();
    let is_last_upload = control.is_receiving() && is_last(request.head.version, &request.head.headers);
    if requester.awaits_continue() {
        control.suppress_continue().await;
    }

    requester.permit.bind_to_task().await;
    let mut handling = pin!(request::handle(shared, caller, request));
    let mut response = loop {
        let next = poll_fn(|context| match requester.take_interim() {
            Some(interim) => Poll::Ready(ControlFlow::Continue(interim)),
            None => handling.as_mut().poll(context).map(ControlFlow::Break),
        });
        match next.await {
            ControlFlow::Continue(interim) => control.send_interim(interim).await,
            ControlFlow::Break(response) => break response,
        }
    };
    while let Some(interim) = requester.take_interim() {
        control.send_interim(interim).await;
    }

    if control.is_receiving() && !response.body().is_tunnel() {
        // The client may still send the body that it has held back, or its next request. Nobody could tell which.
        // And on a connection that stays open, hyper never delivers trailers that arrive after the response.
        if requester.awaits_continue() || is_chunked {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
        // hyper would wait for the end of the request before it closes.
        if is_last_upload || has_token(response.headers(), header::CONNECTION, "close") {
            control.shut_down();
        }
    }
    Ok(response.map(|body| message.with_body(body)))
}

/// Whether a request is the last of its connection.
fn is_last(version: Version, headers: &HeaderMap) -> bool {
    has_token(headers, header::CONNECTION, "close")
        || version == Version::HTTP_10 && !has_token(headers, header::CONNECTION, "keep-alive")
}

/// Records a request that hyper could not parse, and returns a response that says why.
fn refuse_unparsable(
    shared: &'static SharedState,
    caller: &CallerConnection,
    status: StatusCode,
    error: &hyper::Error,
) -> Vec<u8> {
    let reason = match status {
        StatusCode::URI_TOO_LONG => Reason::TargetTooLong,
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE => Reason::HeadTooLarge,
        _ => Reason::Malformed,
    };
    let mut record = RequestRecord::new(&shared.observers, Instant::now(), shared.tables.load().enabled_sinks());
    record.describe(|line| {
        line.client = Some(caller.addresses.client.ip());
        line.cause = Some(error.to_string());
    });
    record.refuse(reason);

    let text = format!("{}: {}\ncause: {error}\n", reason.name(), reason.meaning());
    let mut response = local_response(reason);
    response.headers_mut().insert(header::CONTENT_LENGTH, text.len().into());
    response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    [emit_head(response.status(), response.headers()), text.into_bytes()].concat()
}

/// Closes the sending side, and reads on. Unread bytes would cause a reset, which can destroy the response.
async fn linger(mut stream: MaybeTlsStream, final_response: Vec<u8>) -> io::Result<()> {
    stream.write_all(&final_response).await?;
    let _ = stream.shutdown().await;

    let mut discarded = vec![0; 16 * 1024];
    while timeout(LINGER_PAUSE, stream.read(&mut discarded)).await?? > 0 {}
    Ok(())
}
