//! Asks a service whether a request may pass, with the headers that oauth2-proxy, Authelia and authentik expect.

use std::sync::LazyLock;
use std::time::Duration;
use tokio::time::Instant;

use http_body_util::{BodyExt as _, Limited};
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, StatusCode};
use overlay_routes::rule::ForwardAuth;
use overlay_routes::{Reason, Rule, forwarded};
use overlay_wire::service::Span;

use crate::response::{Answer, Source, local_response, local_response_with, with_reason};
use crate::tables::Backend;
use crate::upstream::{Attempts, Call, ClientPool, Content, Ends, Session};

/// The settings of the question.
static RULE: LazyLock<Rule> = LazyLock::new(|| Rule { timeout: Some(Span::from_secs(10)), ..Rule::default() });
/// The most bytes of a permission's body that are read to keep its connection, and the wait for them.
const DRAINED: (usize, Duration) = (16 * 1024, Duration::from_millis(100));

/// The permission for a request.
#[derive(Debug, Default)]
pub(crate) struct Permission {
    /// The headers for the backend.
    pub(crate) identity: HeaderMap,
    /// The cookies for the client, such as a renewed session.
    pub(crate) cookies: Vec<HeaderValue>,
}

/// Asks about a request. `about` has the `X-Forwarded-` headers, and the error is the client's answer.
pub(crate) async fn ask(
    (auth, backend): (&ForwardAuth, &Backend),
    request: &Parts,
    about: HeaderMap,
    ends: Ends,
    client_pool: Option<&ClientPool>,
    session: Session<'_>,
) -> Result<Permission, Box<Answer>> {
    let (mut head, ()) = Request::new(()).into_parts();
    (head.uri, head.headers) = (auth.path.0.clone(), request.headers.clone());
    // A conditional or partial answer would be taken for a refusal.
    for name in [header::CONTENT_LENGTH, header::TE, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE, header::RANGE] {
        head.headers.remove(name);
    }
    let text = |name| about.get(name).and_then(|it: &HeaderValue| it.to_str().ok()).unwrap_or_default();
    let url = format!("{}://{}{}", text(forwarded::PROTO), text(forwarded::HOST), request.uri);
    let value =
        |text: &str| HeaderValue::from_bytes(text.as_bytes()).map_err(|_| Box::new(local_response(Reason::BadPath)));
    head.headers.extend(about);
    for (name, text) in [
        ("x-forwarded-method", request.method.as_str()),
        ("x-original-method", request.method.as_str()),
        ("x-forwarded-uri", &request.uri.to_string()),
        ("x-original-uri", &request.uri.to_string()),
        ("x-original-url", &url),
    ] {
        head.headers.insert(name, value(text)?);
    }
    if let Some(host) = backend.host.as_deref() {
        head.headers.insert(header::HOST, host.clone());
    }
    let (pool, transport, content) = (&backend.pool, &backend.transport, &Content::NONE);
    let call = Call {
        pool,
        transport,
        rule: &RULE,
        head: &head,
        content,
        ends,
        client_pool,
        session,
        is_websocket: false,
        started: Instant::now(),
    };
    let answer = call.exchange(&mut Attempts::default()).await.ok().filter(|answer| !answer.status().is_server_error());
    let answer = answer.ok_or_else(|| local_response(Reason::AuthUnavailable))?;
    if let Some(place) = auth.sign_in.as_ref().filter(|_| answer.status() == StatusCode::UNAUTHORIZED) {
        let back: String = form_urlencoded::byte_serialize(url.as_bytes()).collect();
        let mut redirect = local_response_with(Reason::SignIn, header::LOCATION, value(&format!("{}{back}", place.0))?);
        for cookie in answer.headers().get_all(header::SET_COOKIE) {
            redirect.headers_mut().append(header::SET_COOKIE, cookie.clone());
        }
        return Err(redirect.into());
    }
    if !answer.status().is_success() {
        return Err(with_reason(answer.map(Source::Backend), Reason::AuthRefused).into());
    }
    let (told, body) = answer.into_parts();
    let _ = tokio::time::timeout(DRAINED.1, Limited::new(body, DRAINED.0).collect()).await;
    let copied = auth
        .copy
        .iter()
        .flat_map(|name| told.headers.get_all(&name.0).iter().map(|value| (name.0.clone(), value.clone())));
    Ok(Permission {
        identity: copied.collect(),
        cookies: told.headers.get_all(header::SET_COOKIE).iter().cloned().collect(),
    })
}
