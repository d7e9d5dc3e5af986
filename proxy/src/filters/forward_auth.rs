//! Asks a service whether a request may pass, with the headers that oauth2-proxy, Authelia and authentik expect.

use std::sync::LazyLock;
use std::time::Duration;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Method, Request, Response, StatusCode};
use overlay_routes::rule::{ForwardAuth, SignIn};
use overlay_routes::{Reason, Rule, forwarded};
use overlay_wire::service::TimeSpan;
use tokio::time::{Instant, timeout};

use super::refusal::AuthRefusal;
use crate::response::{BodySource, append_cookies, local_response_with, with_reason};
use crate::tables::CompiledBackend;
use crate::upstream::{AttemptSummary, DownloadBody, Downstream, RequestContent, UpstreamCall};

/// The settings of the subrequest.
static RULE: LazyLock<Rule> = LazyLock::new(|| Rule { timeout: Some(TimeSpan::from_secs(10)), ..Rule::default() });
/// The most bytes of an approval's body that are read to keep its connection.
const MAX_DRAIN_BYTES: usize = 16 * 1024;
const DRAIN_TIMEOUT: Duration = Duration::from_millis(100);

/// The result of successful authentication.
#[derive(Debug, Default)]
pub(crate) struct AuthPermission {
    /// The headers for the backend.
    pub(crate) identity: HeaderMap,
    /// The cookies for the client, such as a renewed session.
    pub(crate) cookies: Vec<HeaderValue>,
}

/// The changes to the exchange that go beyond a rule's `forward_auth`.
pub(crate) trait AuthHooks {
    fn change_subrequest(&self, head: &mut Parts) -> Result<(), Reason>;

    /// The URL for a client that gets 401, if it is not the rule's.
    fn sign_in(&self, response: &HeaderMap) -> Option<Result<HeaderValue, Reason>>;

    /// Further headers for the backend.
    fn identity(&self, response: &HeaderMap) -> Result<HeaderMap, Reason>;
}

/// Asks about a request. `client_headers` has the `X-Forwarded-` headers and the client's certificate.
pub(crate) async fn ask(
    auth: &ForwardAuth,
    returns_url: bool,
    backend: &CompiledBackend,
    request: &Parts,
    client_headers: HeaderMap,
    downstream: Downstream<'_>,
    custom: Option<impl AuthHooks>,
) -> Result<AuthPermission, AuthRefusal> {
    let url = original_url(request, &client_headers);
    let mut head = subrequest(auth, backend, request, client_headers, &url)?;
    if let Some(custom) = &custom {
        custom.change_subrequest(&mut head)?;
    }

    let call = UpstreamCall {
        pool: &backend.pool,
        transport: &backend.transport,
        rule: &RULE,
        head: &head,
        content: &RequestContent::NONE,
        downstream,
        is_tunnel: false,
        started: Instant::now(),
    };

    let mut attempts = AttemptSummary::default();
    let response = call.exchange(&mut attempts).await.map_err(|reason| {
        let why = attempts.cause.as_deref().unwrap_or(reason.meaning());
        AuthRefusal::new(Reason::AuthUnavailable, format!("{} has not answered: {why}", backend.name))
    })?;

    let status = response.status();
    if let Some(instance) = &attempts.instance {
        let id = backend.transport.login_id();
        if status.is_server_error() {
            instance.failures.note(id, Reason::AuthUnavailable, &format!("the login has answered {status}"));
        } else {
            instance.failures.note_response(id);
        }
    }

    if status.is_success() {
        let identity = custom.map(|custom| custom.identity(response.headers())).transpose()?;
        let mut permission = read_permission(auth, response).await;
        permission.identity.extend(identity.unwrap_or_default());
        return Ok(permission);
    }

    let cause = format!("{} has answered {status}", backend.name);
    if status.is_server_error() {
        return Err(AuthRefusal::new(Reason::AuthUnavailable, cause));
    }

    let rule_sign_in = || {
        let target = if returns_url { url.clone() } else { request.uri.to_string() };
        Some(sign_in_location(auth.sign_in.as_ref()?, &target, &url))
    };
    if status == StatusCode::UNAUTHORIZED
        && let Some(location) = custom.and_then(|custom| custom.sign_in(response.headers())).or_else(rule_sign_in)
    {
        let mut redirect = local_response_with(Reason::SignIn, header::LOCATION, location?);
        append_cookies(&mut redirect, cookies(response.headers()));
        return Err(AuthRefusal::new(redirect, cause));
    }

    let mut response = response.map(BodySource::Backend);
    if head.method == Method::HEAD {
        response.headers_mut().remove(header::CONTENT_LENGTH);
    }
    Err(AuthRefusal::new(with_reason(response, Reason::AuthRefused), cause))
}

/// The sign-in page with the return URL. A page at a path gets a path, because oauth2-proxy ignores a URL by default.
fn sign_in_location(sign_in: &SignIn, target: &str, url: &str) -> Result<HeaderValue, Reason> {
    let return_url = if is_local_path(&sign_in.0) && is_local_path(target) { target } else { url };
    let encoded: String = form_urlencoded::byte_serialize(return_url.as_bytes()).collect();
    header_value(&format!("{}{encoded}", sign_in.0))
}

/// Whether a reference stays on its host. Browsers read a host after `//` or `/\`, and they skip tabs and line breaks.
/// The sign-in page may decode the reference once more.
pub(crate) fn is_local_path(reference: &str) -> bool {
    let Some(rest) = reference.strip_prefix('/') else { return false };
    let rest = rest.to_ascii_uppercase();
    !["/", "\\", "%2F", "%5C", "%09", "%0A", "%0D"].iter().any(|start| rest.starts_with(start))
}

fn original_url(request: &Parts, client_headers: &HeaderMap) -> String {
    let text = |name| client_headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    format!("{}://{}{}", text(forwarded::PROTO), text(forwarded::HOST), request.uri)
}

fn subrequest(
    auth: &ForwardAuth,
    backend: &CompiledBackend,
    request: &Parts,
    client_headers: HeaderMap,
    url: &str,
) -> Result<Parts, Reason> {
    let (mut head, ()) = Request::new(()).into_parts();
    head.uri = auth.path.0.clone();
    head.headers = request.headers.clone();
    head.headers.remove(header::EXPECT);

    // A conditional or partial response would be taken for a refusal.
    for name in [header::CONTENT_LENGTH, header::TE, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE, header::RANGE] {
        head.headers.remove(name);
    }

    let target = request.uri.to_string();
    head.headers.extend(client_headers);
    head.headers.insert("x-forwarded-method", header_value(request.method.as_str())?);
    head.headers.insert("x-original-method", header_value(request.method.as_str())?);
    head.headers.insert("x-forwarded-uri", header_value(&target)?);
    head.headers.insert("x-original-uri", header_value(&target)?);
    head.headers.insert("x-original-url", header_value(url)?);
    if let Some(host) = backend.host.as_deref() {
        head.headers.insert(header::HOST, host.clone());
    }
    Ok(head)
}

async fn read_permission(auth: &ForwardAuth, response: Response<Box<DownloadBody>>) -> AuthPermission {
    let (head, body) = response.into_parts();
    let _ = timeout(DRAIN_TIMEOUT, Limited::new(body, MAX_DRAIN_BYTES).collect()).await;

    let mut identity = HeaderMap::new();
    for name in &auth.copy {
        for value in head.headers.get_all(&name.0) {
            identity.append(name.0.clone(), value.clone());
        }
    }
    AuthPermission { identity, cookies: cookies(&head.headers) }
}

fn cookies(response: &HeaderMap) -> Vec<HeaderValue> {
    response.get_all(header::SET_COOKIE).iter().cloned().collect()
}

fn header_value(text: &str) -> Result<HeaderValue, Reason> {
    HeaderValue::from_bytes(text.as_bytes()).map_err(|_| Reason::BadPath)
}

#[cfg(test)]
mod tests;
