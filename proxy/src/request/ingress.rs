//! The steps that only the rules of Ingresses take, so that backends and clients see what they saw with ingress-nginx.

use hyper::StatusCode;
use hyper::header::{self, HeaderName, HeaderValue};
use hyper::http::uri::{Authority, Uri};
use overlay_routes::nginx::{HeaderEdit, HeaderOperation, NginxExtras};
use overlay_routes::rewrite::Scheme;
use overlay_routes::values::Field;
use overlay_routes::{Reason, forwarded};

use super::context::{MatchedRoute, RequestContext};
use super::variables;
use crate::response::ProxyResponse;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const SCHEME: HeaderName = HeaderName::from_static("x-scheme");
const FORWARDED_SCHEME: HeaderName = HeaderName::from_static("x-forwarded-scheme");
/// The `X-Forwarded-For` that was received, which nobody has verified.
const ORIGINAL_FORWARDED_FOR: HeaderName = HeaderName::from_static("x-original-forwarded-for");
/// The most bytes in one list of expanded headers. Variables could otherwise multiply a large request.
pub(super) const MAX_EXPANDED_BYTES: usize = 128 * 1024;

/// Arranges for `Strict-Transport-Security` on the response, whoever gives it.
pub(super) fn promise_https(context: &mut RequestContext<'_>, extras: &NginxExtras) {
    if context.client.scheme == Scheme::Https
        && let Some(value) = &extras.hsts
    {
        let name = Field(header::STRICT_TRANSPORT_SECURITY);
        context.response_edits.push(HeaderEdit { name, value: value.0.clone(), operation: HeaderOperation::Set });
    }
}

/// Makes the changes that come before the guards, and prepares those to the response.
pub(super) fn begin(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    received_chain: Option<HeaderValue>,
) -> Result<(), Reason> {
    let Some(extras) = &route.plan().nginx else { return Ok(()) };

    let headers = &mut context.head.headers;
    extras.header_names.remove_others(headers);
    forwarded::remove_alike(headers, &[SCHEME, ORIGINAL_FORWARDED_FOR]);
    if let Some(chain) = received_chain {
        headers.insert(ORIGINAL_FORWARDED_FOR, chain);
    }
    if headers.get(REQUEST_ID).is_none_or(HeaderValue::is_empty) {
        let id = HeaderValue::try_from(format!("{:032x}", fastrand::u128(..))).expect("digits are ASCII");
        headers.insert(REQUEST_ID, id);
    }

    for edit in expand_all(&extras.input_headers, context, route)? {
        edit.apply(&mut context.head.headers, None);
    }
    let edits = expand_all(&extras.response_headers, context, route)?;
    context.response_edits.extend(edits);
    Ok(())
}

/// Adds ingress-nginx's further names for the client's scheme.
pub(super) fn describe_scheme(context: &mut RequestContext<'_>) {
    let scheme = HeaderValue::from_static(context.client.scheme.name());
    context.head.headers.insert(SCHEME, scheme.clone());
    context.head.headers.insert(FORWARDED_SCHEME, scheme);
}

/// Gives a request beyond a rate limit the status that its class asks for.
pub(super) fn set_limited_status(extras: &NginxExtras, response: &mut ProxyResponse) {
    if let Some(status) = extras.limited_status.and_then(|code| StatusCode::from_u16(code).ok())
        && response.extensions().get() == Some(&Reason::RateLimited)
    {
        *response.status_mut() = status;
    }
}

/// The changes that follow those of the rule. Their values come from the request as it was before.
pub(super) struct LastChanges<'a> {
    extras: &'a NginxExtras,
    headers: Vec<HeaderEdit<HeaderValue>>,
    host: Vec<u8>,
    sent: Uri,
}

impl<'a> LastChanges<'a> {
    pub(super) fn prepare(context: &RequestContext<'_>, route: &'a MatchedRoute) -> Result<Option<Self>, Reason> {
        let Some(extras) = &route.plan().nginx else { return Ok(None) };
        Ok(Some(Self {
            extras,
            headers: expand_all(&extras.request_headers, context, route)?,
            host: extras.host.as_ref().map(|host| variables::expand(host, context, route)).unwrap_or_default(),
            sent: context.head.uri.clone(),
        }))
    }

    pub(super) fn apply(self, context: &mut RequestContext<'_>, route: &MatchedRoute) -> Result<(), Reason> {
        let head = &mut context.head;
        let prefix = self.extras.forwarded_prefix_edit(route.rule().regex.as_ref(), &self.sent);
        for edit in prefix.into_iter().chain(self.headers) {
            edit.apply(&mut head.headers, None);
        }

        if !self.host.is_empty() {
            Authority::try_from(self.host.as_slice()).map_err(|_| Reason::BadHost)?;
            head.headers.insert(header::HOST, self.host.try_into().map_err(|_| Reason::BadHost)?);
        }
        if let Some(query) = &self.extras.query {
            head.uri = query.apply(route.rule().regex.as_ref(), &self.sent, head.uri.path())?;
        }
        Ok(())
    }
}

fn expand_all(
    edits: &[HeaderEdit],
    context: &RequestContext<'_>,
    route: &MatchedRoute,
) -> Result<Vec<HeaderEdit<HeaderValue>>, Reason> {
    let mut remaining_bytes = MAX_EXPANDED_BYTES;
    let mut expanded = Vec::with_capacity(edits.len());
    for edit in edits {
        let bytes = variables::expand(&edit.value, context, route);
        remaining_bytes = remaining_bytes.checked_sub(bytes.len()).ok_or(Reason::Malformed)?;

        let value = HeaderValue::from_bytes(bytes.trim_ascii()).map_err(|_| Reason::Malformed)?;
        expanded.push(HeaderEdit { name: edit.name.clone(), value, operation: edit.operation });
    }
    Ok(expanded)
}

#[cfg(test)]
mod tests;
