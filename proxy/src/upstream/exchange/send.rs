//! Sends a request over HTTP/1.1 or HTTP/2, on a pooled connection or a new one, and checks the head of the response.

mod http1;
mod http2;

use std::error::Error;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Method, Request, Response, StatusCode, Version};
use overlay_routes::Reason;
use overlay_routes::backend_url::{mark_url_pass, url_passes};
use overlay_routes::headers::remove_connection_headers;
use overlay_routes::normalise::tokens;
use overlay_routes::rule::UpstreamProtocol;

use super::failure::{AttemptFailure, AttemptResult};
use super::{CallAttempt, UpstreamCall};
use crate::protocol::InboundBody;
use crate::stream::MaybeTlsStream;
use crate::upstream::lease::InstanceLease;
use crate::upstream::logins;

/// The most passes of one request to URLs. A router may lead a URL back here, which no plan shows.
const MAX_PASSES: usize = 4;

/// Sends the request once.
pub(super) async fn send(attempt: &CallAttempt<'_>, lease: &mut InstanceLease) -> AttemptResult {
    let call = attempt.call;
    if call.transport.is_to_url && url_passes(&call.head.headers) >= MAX_PASSES {
        return Err(attempt.fail(AttemptFailure::Client(Reason::ConnectFailed), "the URL leads back to the proxy"));
    }

    let mut response = if call.speaks_http2() {
        Box::pin(http2::send(attempt, lease)).await?
    } else if call.head.method == Method::CONNECT && call.head.version == Version::HTTP_2 {
        return Err(AttemptFailure::Client(Reason::NoConnect));
    } else {
        http1::send(attempt, lease).await?
    };

    if logins::are_bound(response.headers()) {
        lease.note_bound_logins();
    }
    normalise_response(call, &mut response).map_err(|cause| attempt.fail(AttemptFailure::InvalidResponse, cause))?;
    Ok(response)
}

async fn connect(
    attempt: &CallAttempt<'_>,
    lease: &InstanceLease,
    protocol: UpstreamProtocol,
) -> Result<MaybeTlsStream, AttemptFailure> {
    let UpstreamCall { transport, downstream, .. } = attempt.call;
    let opened = transport.open(lease.address(), lease.instance.relay, protocol, downstream.addresses).await;
    opened.map_err(|error| attempt.fail(AttemptFailure::Unreachable(error.reason), error.cause))
}

fn copy_request<B>(call: &UpstreamCall<'_>, body: B) -> Request<B> {
    let mut request = Request::new(body);
    *request.method_mut() = call.head.method.clone();
    *request.uri_mut() = call.head.uri.clone();
    *request.headers_mut() = call.head.headers.clone();
    if call.transport.is_to_url {
        mark_url_pass(request.headers_mut());
    }
    request
}

/// The innermost cause of an error, which is the most specific.
fn root_cause<'a>(mut error: &'a (dyn Error + 'static)) -> &'a (dyn Error + 'static) {
    while let Some(source) = error.source() {
        error = source;
    }
    error
}

/// Refuses an upgrade that nobody asked for and ambiguous framing, and removes what concerns only this hop.
fn normalise_response(call: &UpstreamCall<'_>, response: &mut Response<InboundBody>) -> Result<(), &'static str> {
    let is_switching = response.status() == StatusCode::SWITCHING_PROTOCOLS;
    let names_protocols = is_switching || response.status() == StatusCode::UPGRADE_REQUIRED;
    *response.version_mut() = Version::HTTP_11;

    let headers = response.headers_mut();
    if is_switching && !(call.is_tunnel && was_offered(headers, &call.head.headers)) {
        return Err("it has switched to a protocol that the client did not offer");
    }
    settle_framing(headers)?;

    let protocols = if names_protocols { headers.get(header::UPGRADE).cloned() } else { None };
    remove_connection_headers(headers);
    if let Some(protocols) = protocols {
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, protocols);
    }
    Ok(())
}

/// Whether a 101 names protocols, and only those of the request.
fn was_offered(response: &HeaderMap, request: &HeaderMap) -> bool {
    let is_offered =
        |chosen: &str| tokens(request, header::UPGRADE).any(|offered| offered.eq_ignore_ascii_case(chosen));
    let mut chosen = tokens(response, header::UPGRADE).peekable();
    chosen.peek().is_some() && chosen.all(is_offered)
}

/// Leaves at most one length. The libraries have checked that repeated ones are equal.
fn settle_framing(headers: &mut HeaderMap) -> Result<(), &'static str> {
    if let Some(coding) = headers.get(header::TRANSFER_ENCODING) {
        let is_repeated = headers.get_all(header::TRANSFER_ENCODING).iter().count() > 1;
        if is_repeated || !coding.as_bytes().eq_ignore_ascii_case(b"chunked") {
            return Err("its response has a transfer coding other than a single `chunked`");
        }
        headers.remove(header::CONTENT_LENGTH);
        return Ok(());
    }

    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    if lengths.next().is_some_and(|first| first.as_bytes().contains(&b',')) || lengths.next().is_some() {
        let first = tokens(headers, header::CONTENT_LENGTH).next().and_then(|length| length.parse::<u64>().ok());
        headers.insert(header::CONTENT_LENGTH, first.ok_or("its response has an invalid `Content-Length`")?.into());
    }
    Ok(())
}
