//! Sends the ACME library's requests, and reads the `Retry-After` that the library drops (RFC 8555, section 6.6).

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::header::{DATE, HeaderMap, HeaderName, RETRY_AFTER};
use hyper::{Method, Request, Response, StatusCode};
use instant_acme::{BodyWrapper, BytesResponse, Error, HttpClient, Problem};
use overlay_control::Timestamp;
use overlay_routes::proxy::AcmeSettings;

use crate::certificates::error::{ErrorKind, OrderError, RetryAfter, WaitScope};
use crate::certificates::limits::WEEK_MS;
use crate::certificates::remote::RemoteAccess;
use crate::clock::unix_ms;

const BAD_NONCE: &str = "urn:ietf:params:acme:error:badNonce";
/// Let's Encrypt names a limit only by a link to its manual. These two spare renewals.
const WIDER_LIMITS: [(&str, WaitScope); 2] = [
    ("#new-certificates-per-registered-domain", WaitScope::NewNamesInDomain),
    ("#new-orders-per-account", WaitScope::NewNames),
];

tokio::task_local! {
    /// The Unix time before which the last successful response asks not to poll.
    pub(super) static NEXT_POLL_MS: Cell<Option<u64>>;
}

pub(super) struct AcmeTransport<R> {
    pub(super) remote: Arc<R>,
    pub(super) settings: Arc<AcmeSettings>,
}

impl<R: RemoteAccess> HttpClient for AcmeTransport<R> {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> Pin<Box<dyn Future<Output = Result<BytesResponse, Error>> + Send>> {
        let remote = Arc::clone(&self.remote);
        let settings = Arc::clone(&self.settings);

        Box::pin(async move {
            let (head, body) = request.into_parts();
            let body = body.collect().await.map(|body| body.to_bytes()).unwrap_or_default();

            match send(&*remote, &settings, Request::from_parts(head, body)).await {
                Ok(response) => Ok(response.map(Full::new).into()),
                Err(error) => Err(Error::Other(error.into())),
            }
        })
    }
}

async fn send(
    remote: &impl RemoteAccess,
    settings: &AcmeSettings,
    request: Request<Bytes>,
) -> Result<Response<Bytes>, OrderError> {
    let method = request.method().clone();
    let result = remote.call_authority(settings, request).await;
    let mut response = result.map_err(|error| OrderError::new(ErrorKind::Unreachable, format!("{error:#}")))?;

    // The library reads the header too, and a huge number would make it panic.
    let delay_ms = retry_after_ms(response.headers());
    match delay_ms {
        Some(delay_ms) => response.headers_mut().insert(RETRY_AFTER, (delay_ms / 1000).into()),
        None => response.headers_mut().remove(RETRY_AFTER),
    };
    let until_ms = delay_ms.map(|delay_ms| unix_ms() + delay_ms);

    let status = response.status();
    if status.is_success() {
        let _ = NEXT_POLL_MS.try_with(|next| next.set(until_ms));
        return Ok(response);
    }

    let body = String::from_utf8_lossy(response.body());
    let mut problem = serde_json::from_str::<Problem>(&body).ok().filter(|problem| problem.r#type.is_some());
    if problem.as_ref().is_some_and(|problem| problem.r#type.as_deref() == Some(BAD_NONCE)) {
        // The library repeats the request.
        return Ok(response);
    }

    // Only the prose is redacted, because a short password may also occur in a type.
    if let Some(Problem { detail, subproblems, .. }) = &mut problem {
        for text in detail.iter_mut().chain(subproblems.iter_mut().flat_map(|subproblem| &mut subproblem.detail)) {
            *text = remote.redact(text);
        }
    }

    let wait = until_ms.map(|until_ms| RetryAfter { until_ms, scope: wait_scope(&method, status, &body) });
    Err(OrderError { wait, ..refusal(status, problem.as_ref()) })
}

fn refusal(status: StatusCode, problem: Option<&Problem>) -> OrderError {
    let mut error = match problem {
        Some(problem) => OrderError::from(problem),
        None => OrderError::new(ErrorKind::Unreachable, format!("the authority has answered {status}")),
    };

    match status {
        StatusCode::TOO_MANY_REQUESTS => error.kind = ErrorKind::RateLimited,
        StatusCode::NOT_FOUND if error.kind != ErrorKind::UnknownAccount => error.kind = ErrorKind::NotFound,
        _ if status.is_server_error() => error.kind = ErrorKind::Busy,
        _ => {}
    }
    error
}

fn wait_scope(method: &Method, status: StatusCode, body: &str) -> WaitScope {
    // Every order needs the nonces that HEAD asks for.
    if status == StatusCode::SERVICE_UNAVAILABLE || method == Method::HEAD {
        return WaitScope::All;
    }
    WIDER_LIMITS.into_iter().find(|(link, _)| body.contains(link)).map_or(WaitScope::Name, |(_, wait_scope)| wait_scope)
}

/// The delay that a response asks for (RFC 9110, section 10.2.3), up to a week.
fn retry_after_ms(headers: &HeaderMap) -> Option<u64> {
    let text = |name: HeaderName| Some(headers.get(name)?.to_str().ok()?.trim());
    let date_ms = |text: &str| httpdate::parse_http_date(text).ok().map(|date| Timestamp::from(date).unix_ms());
    let value = text(RETRY_AFTER).filter(|value| !value.is_empty())?;

    let delay_ms = if value.bytes().all(|byte| byte.is_ascii_digit()) {
        value.parse().unwrap_or(u64::MAX).saturating_mul(1000)
    } else {
        // A date is by the authority's clock.
        date_ms(value)?.saturating_sub(text(DATE).and_then(date_ms).unwrap_or_else(unix_ms))
    };
    Some(delay_ms.min(WEEK_MS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_is_read_in_every_form() {
        for (value, delay_ms) in [
            (" 120 ", Some(120_000)),
            ("99999999999999999999999", Some(WEEK_MS)),
            ("Sun, 06 Nov 1994 08:50:37 GMT", Some(60_000)),
            ("Sunday, 06-Nov-94 08:50:37 GMT", Some(60_000)),
            ("Sun Nov  6 08:00:00 1994", Some(0)),
            ("-1", None),
            ("", None),
        ] {
            let headers = [(RETRY_AFTER, value), (DATE, "Sun, 06 Nov 1994 08:49:37 GMT")];
            let headers = headers.into_iter().map(|(name, value)| (name, value.parse().unwrap())).collect();
            assert_eq!(retry_after_ms(&headers), delay_ms, "{value}");
        }
    }
}
