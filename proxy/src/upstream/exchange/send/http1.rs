//! Sends a request over HTTP/1.1.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hyper::body::Body as _;
use hyper::header::{self, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Version};
use overlay_routes::Reason;
use overlay_routes::rule::UpstreamProtocol;

use super::{connect, copy_request, root_cause};
use crate::clock::{ms_at, now_ms};
use crate::protocol::InboundBody;
use crate::upstream::connections::LastUse;
use crate::upstream::exchange::CallAttempt;
use crate::upstream::exchange::failure::{AttemptFailure, AttemptResult};
use crate::upstream::http1::{Http1Connection, NameCase};
use crate::upstream::lease::InstanceLease;
use crate::upstream::upload::AttemptPayload;

pub(super) async fn send(attempt: &CallAttempt<'_>, lease: &mut InstanceLease) -> AttemptResult {
    let call = attempt.call;
    let transport_id = call.transport.id;
    let is_pooled = !call.transport.sends_proxy_header;
    // The cache may give the response to a client of HTTP/1.1 later.
    let name_case =
        if call.head.version == Version::HTTP_2 && !call.rule.cache { NameCase::Lower } else { NameCase::Kept };
    let began_ms = ms_at(attempt.began);

    let idle =
        if is_pooled { lease.connections().take_idle(transport_id, name_case, attempt.reuse, began_ms) } else { None };
    let failure_if_closed = match &idle {
        Some(idle) if idle.is_fresh(began_ms) => AttemptFailure::Stale,
        Some(_) => AttemptFailure::Expired,
        None => AttemptFailure::Broken,
    };
    let mut connection = match idle {
        Some(idle) => idle.connection,
        None => Box::pin(open(attempt, lease, name_case)).await?,
    };
    connection.sender.ready().await.map_err(|_| AttemptFailure::Unsent)?;

    let request_version = version_to_send(call.head);
    attempt.is_sent.store(true, Relaxed);
    let mut sending = pin!({
        let request = connection.prepare(build_request(attempt, request_version));
        connection.sender.try_send_request(request)
    });
    let result = poll_fn(|context| {
        // Only the server knows whether a client that has closed still gets a response.
        if attempt.has_client_closed() {
            connection.control.shut_down();
        }
        sending.as_mut().poll(context)
    });

    let response = result.await.map_err(|mut error| match error.take_message() {
        Some(_) => explain_close(attempt, AttemptFailure::Unsent, error.error()),
        None if error.error().is_parse() => {
            attempt.fail(AttemptFailure::InvalidResponse, explain_invalid(error.error()))
        }
        None if attempt.has_client_closed() && failure_if_closed != AttemptFailure::Expired => {
            AttemptFailure::Client(Reason::ClientLeft)
        }
        None => explain_close(attempt, failure_if_closed, error.error()),
    })?;

    // After a response in HTTP/1.0, hyper would send the next request without its chunked body.
    let is_persistent = request_version == Version::HTTP_11 && response.version() == Version::HTTP_11;
    // A server that refuses an expectation may take a body that was sent anyway for the next request.
    let may_have_skipped_body = call.content.upload().is_some()
        && call.head.headers.contains_key(header::EXPECT)
        && !attempt.requester.is_some_and(|requester| requester.was_invited_by_instance());
    if is_pooled && is_persistent && !may_have_skipped_body && !call.is_tunnel {
        lease.last_use = Some(LastUse { transport_id, responded_ms: now_ms() });
    }
    lease.http1 = Some(connection);
    Ok(Box::new(response.map(InboundBody::http1)))
}

async fn open(
    attempt: &CallAttempt<'_>,
    lease: &InstanceLease,
    name_case: NameCase,
) -> Result<Http1Connection, AttemptFailure> {
    let stream = connect(attempt, lease, UpstreamProtocol::Http1).await?;
    Http1Connection::open(stream, name_case).await.map_err(|_| AttemptFailure::Unsent)
}

fn version_to_send(head: &Parts) -> Version {
    // HTTP/1.1 demands a host.
    if head.version == Version::HTTP_10 && !head.headers.contains_key(header::HOST) {
        Version::HTTP_10
    } else {
        Version::HTTP_11
    }
}

fn build_request(attempt: &CallAttempt<'_>, version: Version) -> Request<AttemptPayload> {
    let head = attempt.call.head;
    let mut request = copy_request(attempt.call, attempt.call.content.payload());
    // The extensions have the case of the fields' names.
    *request.extensions_mut() = head.extensions.clone();
    *request.version_mut() = version;

    match request.body().size_hint().exact() {
        // hyper would leave out the body of a GET whose length it does not know.
        None => {
            request.headers_mut().insert(header::TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        // Many servers demand a length with these methods, and HTTP/2 needs none.
        Some(0)
            if head.version == Version::HTTP_2 && matches!(head.method, Method::POST | Method::PUT | Method::PATCH) =>
        {
            request.headers_mut().insert(header::CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        Some(_) => {}
    }

    if let Some(requester) = attempt.requester.map(Arc::clone) {
        hyper::ext::on_informational(&mut request, move |interim| {
            requester.inform(interim.status(), interim.headers().clone());
        });
    }
    request
}

fn explain_invalid(error: &hyper::Error) -> String {
    if error.is_parse_too_large() {
        return "its response header exceeds 128 KiB or 1,024 fields".to_owned();
    }
    format!("its response is not HTTP/1.1 ({error}); if it speaks TLS or HTTP/2, set `tls` or `protocol`")
}

fn explain_close(attempt: &CallAttempt<'_>, failure: AttemptFailure, error: &hyper::Error) -> AttemptFailure {
    let cause = root_cause(error);
    match cause.downcast_ref().and_then(|error| attempt.call.transport.explain_late_refusal(error)) {
        // A connection that has served a request before is past its handshake, so this one may have been received.
        Some(refusal) if matches!(failure, AttemptFailure::Unsent | AttemptFailure::Broken) => {
            attempt.fail(AttemptFailure::Unreachable(Reason::BackendTls), refusal)
        }
        _ => attempt.fail(failure, cause),
    }
}
