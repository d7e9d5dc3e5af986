//! Sends a request over HTTP/2.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::ready;
use std::time::Duration;

use hyper::body::Body as _;
use hyper::http::uri::{Authority, Scheme};
use hyper::{Method, Request, Response, Uri, Version, header};
use overlay_routes::Reason;
use overlay_routes::rule::UpstreamProtocol;
use tokio::time::timeout;

use super::{connect, copy_request};
use crate::clock::now_ms;
use crate::protocol::InboundBody;
use crate::protocol::http2::{BodySender, SendInterruption, remove_connection_fields, reset_code};
use crate::upstream::exchange::failure::{AttemptFailure, AttemptResult};
use crate::upstream::exchange::{CallAttempt, UpstreamCall};
use crate::upstream::http2::Http2Connection;
use crate::upstream::lease::InstanceLease;
use crate::upstream::task::OwnedTask;
use crate::upstream::upload::AttemptPayload;

/// The wait for an instance's first frame.
const SETTINGS_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) async fn send(attempt: &CallAttempt<'_>, lease: &mut InstanceLease) -> AttemptResult {
    let call = attempt.call;
    let request = build_request(call)?;
    let connection = match lease.connections().take_stream(call.transport.id, now_ms()) {
        Some(connection) => connection,
        None => Box::pin(open(attempt, lease)).await?,
    };
    let mut sender = connection.sender.clone();
    let consumption = Arc::clone(&connection.consumption);
    lease.http2 = Some(connection);

    let payload = call.content.payload();
    let Ok((mut pending, stream)) = sender.send_request(request, payload.is_end_stream()) else {
        lease.retire_http2_connection();
        return Err(AttemptFailure::Unsent);
    };
    attempt.is_sent.store(true, Relaxed);

    // Most bodies end before the response begins, and need no task.
    let mut upload = None;
    if !payload.is_end_stream() {
        upload = Some(Box::pin(send_body(BodySender::new(stream, None), payload)));
    }
    let response = poll_fn(|context| {
        upload.take_if(|upload| upload.as_mut().poll(context).is_ready());

        while let Some(interim) = ready!(pending.poll_informational(context)?) {
            let (head, ()) = interim.into_parts();
            if let Some(requester) = attempt.requester {
                requester.inform(head.status, head.headers);
            }
        }
        Pin::new(&mut pending).poll(context)
    });
    let (head, stream) = response.await.map_err(|error| classify(attempt, lease, &error))?.into_parts();

    lease.upload = upload.map(OwnedTask::spawn);
    let body = InboundBody::http2(stream, &head.headers, &consumption);
    Ok(Box::new(Response::from_parts(head, body)))
}

async fn send_body(mut sender: BodySender, mut payload: AttemptPayload) {
    match sender.send(&mut payload).await {
        Err(SendInterruption::Body(_)) => sender.break_off(h2::Reason::CANCEL).await,
        Ok(()) | Err(SendInterruption::Peer | SendInterruption::Stalled) => {}
    }
}

/// Opens a connection, unless another request does so first.
async fn open(attempt: &CallAttempt<'_>, lease: &InstanceLease) -> Result<Arc<Http2Connection>, AttemptFailure> {
    let transport_id = attempt.call.transport.id;
    let connections = lease.connections();
    let was_unreachable = lease.reachability().is_unreachable(now_ms());

    let _opening = connections.opening.lock().await;
    if let Some(connection) = connections.take_stream(transport_id, now_ms()) {
        return Ok(connection);
    }
    // The requests that have queued behind a failed attempt do not each wait for their own.
    if !was_unreachable && lease.reachability().is_unreachable(now_ms()) {
        return Err(AttemptFailure::Unreachable(Reason::ConnectFailed));
    }

    let stream = connect(attempt, lease, UpstreamProtocol::Http2).await?;
    let Ok(opened) = timeout(SETTINGS_TIMEOUT, Http2Connection::open(stream)).await else {
        let cause = "it accepts connections, but does not begin HTTP/2";
        return Err(attempt.fail(AttemptFailure::Unreachable(Reason::Timeout), cause));
    };
    let connection = opened.map_err(|error| {
        let failure = if error.is_library() {
            AttemptFailure::InvalidResponse
        } else {
            AttemptFailure::Unreachable(Reason::BackendClosed)
        };
        attempt.fail(failure, format!("it has not begun HTTP/2 ({error}); check `protocol` and `tls`"))
    })?;
    Ok(connections.add_multiplexed(transport_id, connection))
}

/// Classifies an error, and retires a connection that the instance is closing.
fn classify(attempt: &CallAttempt<'_>, lease: &InstanceLease, error: &h2::Error) -> AttemptFailure {
    let is_closing = error.is_go_away() && error.is_remote();
    if is_closing {
        lease.retire_http2_connection();
    }

    let code = error.reason();
    let failure = if code == Some(h2::Reason::REFUSED_STREAM) || is_closing && code == Some(h2::Reason::NO_ERROR) {
        AttemptFailure::Unsent
    } else if error.is_library() {
        AttemptFailure::InvalidResponse
    } else {
        reset_code(error).map_or(AttemptFailure::Broken, AttemptFailure::Reset)
    };
    attempt.fail(failure, error)
}

/// HTTP/2 carries scheme and host in the target.
fn build_request(call: &UpstreamCall<'_>) -> Result<Request<()>, AttemptFailure> {
    let mut request = copy_request(call, ());
    remove_connection_fields(request.headers_mut());
    let host = request.headers_mut().remove(header::HOST);

    // h2 leaves the authority out only for a request that it takes for a forwarded one of HTTP/1.1.
    let Some(host) = host else { return Ok(request) };
    *request.version_mut() = Version::HTTP_2;

    let mut target = std::mem::take(request.uri_mut()).into_parts();
    target.authority = Authority::try_from(host.as_bytes()).ok();
    if call.head.method != Method::CONNECT {
        target.scheme = Some(if call.transport.is_secure() { Scheme::HTTPS } else { Scheme::HTTP });
    }
    *request.uri_mut() = Uri::from_parts(target).map_err(|_| AttemptFailure::Client(Reason::BadHost))?;
    Ok(request)
}
