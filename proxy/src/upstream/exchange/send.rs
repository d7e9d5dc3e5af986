//! Sends a request over HTTP/1.1 or HTTP/2, on a pooled connection or a new one, and checks the head of the response.

use std::error::Error as _;

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use hyper::body::{Body as _, Incoming};
use hyper::client::conn::{TrySendError, http1};
use hyper::header::{self, HeaderValue};
use hyper::http::uri::{Authority, Scheme};
use hyper::{Request, Response, StatusCode, Uri, Version};
use overlay_routes::Reason;
use overlay_routes::normalise::strip_hop_by_hop;
use overlay_routes::rule::Protocol;
use tokio::time::Instant;

use super::Call;
use super::failure::{AttemptResult, Failure};
use crate::clock::{ms_at, now_ms};
use crate::upstream::connections::{Http1Connection, Http2Stream};
use crate::upstream::lease::Lease;
use crate::upstream::upload::Payload;
use crate::upstream::{logins, speak};

/// Sends the request once. `is_sent` is set as soon as the instance may have received any of it.
pub(super) async fn send(call: &Call<'_>, lease: &mut Lease, began: Instant, is_sent: &AtomicBool) -> AttemptResult {
    let mut response = if call.transport.protocol.is_http2_for(call.head.version) && !call.is_websocket {
        Box::pin(send_http2(call, lease, is_sent)).await?
    } else {
        send_http1(call, lease, began, is_sent).await?
    };

    if logins::are_bound(response.headers()) {
        lease.note_bound_logins();
    }
    normalise_response(call, &mut response)?;
    Ok(response)
}

async fn send_http1(call: &Call<'_>, lease: &mut Lease, began: Instant, is_sent: &AtomicBool) -> AttemptResult {
    let transport_id = call.transport.id;
    let is_pooled = !call.transport.sends_proxy_header;

    let idle = if is_pooled { lease.connections().take_idle(transport_id, ms_at(began)) } else { None };
    let was_idle = idle.is_some();
    let mut sender = match idle {
        Some(sender) => sender,
        None => Box::pin(open_http1(call, lease)).await?,
    };
    sender.ready().await.map_err(|_| Failure::Unsent)?;

    is_sent.store(true, Relaxed);
    let result = sender.try_send_request(http1_request(call)).await;
    let response = result.map_err(|mut error| match error.take_message() {
        Some(_) => Failure::Unsent,
        None if error.error().is_parse() => Failure::InvalidResponse,
        None if was_idle => Failure::Stale,
        None => Failure::Broken,
    })?;

    if is_pooled && !call.is_websocket {
        lease.connection = Some(Http1Connection { transport_id, sender });
    }
    Ok(response)
}

async fn open_http1(call: &Call<'_>, lease: &Lease) -> Result<http1::SendRequest<Payload>, Failure> {
    let opened = call.transport.open(lease.address(), Protocol::Http1, call.downstream.ends).await;
    speak::speak_http1(opened.map_err(|error| lease.explain(Failure::Unreachable(error.reason), error.cause))?)
        .await
        .map_err(|_| Failure::Unsent)
}

async fn send_http2(call: &Call<'_>, lease: &mut Lease, is_sent: &AtomicBool) -> AttemptResult {
    let Http2Stream { mut sender, slot } = match lease.connections().take_stream(call.transport.id, now_ms()) {
        Some(stream) => stream,
        None => open_http2(call, lease).await?,
    };
    let request = http2_request(call)?;

    lease.stream = Some(slot);
    is_sent.store(true, Relaxed);
    sender.try_send_request(request).await.map_err(|error| handle_http2_error(lease, error))
}

/// Opens a connection, unless another request does so first.
async fn open_http2(call: &Call<'_>, lease: &Lease) -> Result<Http2Stream, Failure> {
    let connections = lease.connections();
    let was_unreachable = lease.reachability().is_unreachable(now_ms());

    let _opening = connections.opening.lock().await;
    if let Some(stream) = connections.take_stream(call.transport.id, now_ms()) {
        return Ok(stream);
    }
    // The requests that have queued behind a failed attempt do not each wait for their own.
    if !was_unreachable && lease.reachability().is_unreachable(now_ms()) {
        return Err(Failure::Unreachable(Reason::ConnectFailed));
    }

    let opened = call.transport.open(lease.address(), Protocol::Http2, call.downstream.ends).await;
    let sender =
        speak::speak_http2(opened.map_err(|error| lease.explain(Failure::Unreachable(error.reason), error.cause))?)
            .await
            .map_err(|_| Failure::Unsent)?;
    Ok(connections.add_multiplexed(call.transport.id, sender))
}

/// Classifies an error, and retires a connection that the instance is closing.
fn handle_http2_error(lease: &Lease, mut error: TrySendError<Request<Payload>>) -> Failure {
    let is_returned = error.take_message().is_some();
    let cause = error.error().source().and_then(|cause| cause.downcast_ref::<h2::Error>());

    let is_closing = cause.is_some_and(|cause| cause.is_go_away() && cause.is_remote());
    if is_closing {
        lease.retire_http2_connection();
    }

    let code = cause.and_then(h2::Error::reason);
    let is_refused = code == Some(h2::Reason::REFUSED_STREAM) || is_closing && code == Some(h2::Reason::NO_ERROR);
    if is_returned || is_refused {
        Failure::Unsent
    } else if cause.is_some_and(h2::Error::is_library) {
        Failure::InvalidResponse
    } else {
        Failure::Broken
    }
}

fn copy_request(call: &Call<'_>) -> Request<Payload> {
    let mut request = Request::new(call.content.payload());
    *request.method_mut() = call.head.method.clone();
    *request.uri_mut() = call.head.uri.clone();
    *request.headers_mut() = call.head.headers.clone();
    request
}

fn http1_request(call: &Call<'_>) -> Request<Payload> {
    let mut request = copy_request(call);
    // hyper would leave out the body of a GET whose length it does not know.
    if request.body().size_hint().exact().is_none() {
        request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
    }
    request
}

/// HTTP/2 carries scheme and host in the target.
fn http2_request(call: &Call<'_>) -> Result<Request<Payload>, Failure> {
    let mut request = copy_request(call);
    let host = request.headers_mut().remove(header::HOST);

    let mut target = std::mem::take(request.uri_mut()).into_parts();
    target.scheme = Some(if call.transport.is_secure() { Scheme::HTTPS } else { Scheme::HTTP });
    target.authority = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    *request.uri_mut() = Uri::from_parts(target).map_err(|_| Failure::Client(Reason::BadHost))?;
    Ok(request)
}

/// Refuses an upgrade that nobody asked for and ambiguous framing, and removes what concerns only this hop.
fn normalise_response(call: &Call<'_>, response: &mut Response<Incoming>) -> Result<(), Failure> {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        let protocol = response.headers().get(header::UPGRADE);
        let is_websocket = protocol.is_some_and(|protocol| protocol.as_bytes().eq_ignore_ascii_case(b"websocket"));
        if !call.is_websocket || !is_websocket {
            return Err(Failure::InvalidResponse);
        }
    }

    let headers = response.headers_mut();
    if let Some(coding) = headers.get(header::TRANSFER_ENCODING) {
        let is_repeated = headers.get_all(header::TRANSFER_ENCODING).iter().count() > 1;
        if is_repeated || !coding.as_bytes().eq_ignore_ascii_case(b"chunked") {
            return Err(Failure::InvalidResponse);
        }
        headers.remove(header::CONTENT_LENGTH);
    }

    strip_hop_by_hop(headers);
    *response.version_mut() = Version::HTTP_11;
    Ok(())
}
