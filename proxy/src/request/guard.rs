//! Step 4: checks a request's source, its rate limits and its credentials, and gives the responses that need no service.
//!
//! The order matters. Rate limits come before authentication, so they also slow down the guessing of passwords.
//! Redirects and fixed responses come last, so the guards protect them too.
//!
//! All requests share the rate limiter's lock. It is held for one bucket at a time, and never across an `await`.

mod certificate;
mod login;

use std::hash::BuildHasher as _;

use hyper::Method;
use hyper::header::{self, HeaderMap, HeaderName};
use overlay_routes::gateway::CLIENT_HEADERS;
use overlay_routes::limit::{LimitBy, client_key};
use overlay_routes::respond::FixedResponse;
use overlay_routes::rewrite::{Redirect, Scheme};
use overlay_routes::{Reason, cors, forwarded};

use super::context::{MatchedRoute, RequestContext};
use super::mode::ProxyMode;
use crate::clock::now_ms;
use crate::filters::{AuthPermission, AuthRefusal};
use crate::response::{BodySource, EarlyResponse, ProxyResponse, append_cookies, local_response_with, with_reason};
use crate::tables::SiteClient;

/// Applies the rule's guards, and returns a permission if the client had to authenticate.
///
/// An `Err` is not always a refusal: preflights, redirects and fixed responses also end the request here.
pub(super) async fn check(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
) -> Result<Option<Box<AuthPermission>>, EarlyResponse> {
    let rule = route.rule();

    check_source(context, route)?;
    if let Some(reason) = route.plan().refusal {
        return Err(reason.into());
    }
    check_certificate(context, route)?;
    limit_rate(context, route)?;

    // Browsers send no credentials with a preflight, so it is answered before authentication. Step 7 adds its headers.
    if rule.cors.is_some() && cors::is_preflight(&context.head) {
        return Err(Reason::Preflight.into());
    }

    let mut permission = None;
    if rule.authenticates_client(context.client.address) {
        let result = Box::pin(login::authenticate(context, route)).await;
        match result {
            Ok(granted) => permission = Some(Box::new(granted)),
            Err(refusal) => return Err(record_refusal(context, refusal)),
        }
    }

    let mut response = match (&rule.redirect, &rule.respond) {
        (Some(redirect), _) => redirect_response(context, route, redirect)?,
        (_, Some(fixed)) => fixed_response(&context.head.method, fixed)?,
        (None, None) => return Ok(permission),
    };

    // Authentication may have renewed the client's session.
    if let Some(permission) = permission {
        append_cookies(&mut response, permission.cookies);
    }
    Err(response.into())
}

/// Notes the cause of a refusal in the request's record, and returns the response for the client.
fn record_refusal(context: &mut RequestContext<'_>, refusal: AuthRefusal) -> EarlyResponse {
    context.record.describe(|line| line.cause = refusal.cause);
    refusal.response
}

/// Checks the client's certificate if an Ingress asks for one, and describes it to the backend in headers.
fn check_certificate(context: &mut RequestContext<'_>, route: &MatchedRoute) -> Result<(), EarlyResponse> {
    if let Some(clients) = &route.compiled.clients {
        match certificate::check(context, route, clients) {
            Ok(certificate_headers) => context.head.headers.extend(certificate_headers),
            Err(refusal) => return Err(record_refusal(context, refusal)),
        }
    } else if route.plan().nginx.is_some() && !context.client.is_behind_trusted_proxy() {
        // This Ingress asks for no certificate. Its backend may also serve one that does, and trust forged headers.
        forwarded::remove_alike(&mut context.head.headers, &CLIENT_HEADERS);
    }
    Ok(())
}

/// Refuses a client that the rule's lists or the policy keep out.
fn check_source(context: &RequestContext<'_>, route: &MatchedRoute) -> Result<(), Reason> {
    let client = match route.mode {
        ProxyMode::Site(network) => context.site_client(network),
        ProxyMode::Gateway { .. } | ProxyMode::Mesh(_) => SiteClient::outside(context.client.address),
    };
    context.shared.tables.load().check_client(&route.compiled, route.rule_index, &client)
}

/// Takes a token for each rate limit of the site and of the rule. The first empty bucket refuses the request.
fn limit_rate(context: &RequestContext<'_>, route: &MatchedRoute) -> Result<(), EarlyResponse> {
    let limits = route.compiled.site.settings.rate_limit.iter().chain(&route.rule().rate_limit);
    let limits = limits.zip(&route.plan().limit_ids);

    // A client's own limits come first, so that a client beyond them does not use up the limits that all share.
    let per_client = limits.clone().filter(|(limit, _)| limit.by != LimitBy::Site);
    let site_wide = limits.filter(|(limit, _)| limit.by == LimitBy::Site);

    for (limit, id) in per_client.chain(site_wide) {
        let key = bucket_key(context, route, &limit.by)?;
        let taken = context.shared.limiter.lock().take(limit, (*id, key), now_ms());
        if let Err(wait) = taken {
            let wait_seconds = (wait.as_millis().div_ceil(1000) as u64).max(1);
            return Err(local_response_with(Reason::RateLimited, header::RETRY_AFTER, wait_seconds.into()).into());
        }
    }
    Ok(())
}

/// The key that is equal for all requests that share a token bucket.
fn bucket_key(context: &RequestContext<'_>, route: &MatchedRoute, by: &LimitBy) -> Result<u64, Reason> {
    let secret = &context.shared.limiter_hasher;
    let header_value = match by {
        LimitBy::Site => return Ok(0),
        LimitBy::Client => None,
        LimitBy::Header(name) => limited_header(&context.head.headers, name)?,
    };
    if let Some(value) = header_value {
        return Ok(secret.hash_one(value));
    }

    // A request that lacks the header is limited by its address too.
    let client = match route.mode {
        // The containers of a host share an IPv6 prefix, so the whole address counts. Elsewhere a /64 is one client.
        ProxyMode::Mesh(_) => context.client.address,
        ProxyMode::Site(_) | ProxyMode::Gateway { .. } => client_key(context.client.address),
    };
    Ok(secret.hash_one(client))
}

/// The part of a header that chooses the bucket, if the request has that header.
fn limited_header<'a>(headers: &'a HeaderMap, name: &HeaderName) -> Result<Option<&'a [u8]>, Reason> {
    let mut lines = headers.get_all(name).iter();
    let Some(line) = lines.next() else { return Ok(None) };

    // Servers differ in which line they read, so a client could get a new bucket by adding one.
    if lines.next().is_some() {
        return Err(Reason::Malformed);
    }

    // The scheme can be spelt in many ways, so only the credentials after it count.
    if name == header::AUTHORIZATION {
        return Ok(line.as_bytes().trim_ascii().rsplit(u8::is_ascii_whitespace).next());
    }
    Ok(Some(line.as_bytes()))
}

fn fixed_response(method: &Method, fixed: &FixedResponse) -> Result<ProxyResponse, Reason> {
    // A successful response to CONNECT would promise a tunnel.
    if method == Method::CONNECT && fixed.status.is_success() {
        return Err(Reason::NoConnect);
    }

    let mut response = ProxyResponse::new(BodySource::Memory(fixed.body.clone().into()));
    *response.status_mut() = fixed.status;
    if !fixed.body.is_empty() {
        response.headers_mut().insert(header::CONTENT_TYPE, fixed.content_type());
        response.headers_mut().insert(header::CONTENT_LENGTH, fixed.body.len().into());
    }
    Ok(with_reason(response, Reason::FixedResponse))
}

fn redirect_response(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    redirect: &Redirect,
) -> Result<ProxyResponse, Reason> {
    let scheme = context.client.scheme;
    let mut redirect = redirect.clone();

    // In the Gateway API, a redirect without scheme and port keeps the listener's port. That would be wrong behind a
    // proxy that terminates TLS, because the client has called another port.
    let is_tls_offloaded = scheme == Scheme::Https && context.caller.tls.is_none();
    if redirect.port.is_none() && redirect.scheme.is_none() && !is_tls_offloaded {
        redirect.port = match route.mode {
            ProxyMode::Site(_) => None,
            ProxyMode::Gateway { port } => Some(port),
            ProxyMode::Mesh(_) => Some(context.caller.addresses.server.port()),
        };
    }

    let location = redirect.location(route.rule().matched(), (scheme, &route.checked), &context.head.uri)?;
    let mut response = local_response_with(Reason::Redirect, header::LOCATION, location);
    *response.status_mut() = redirect.status();
    Ok(response)
}

#[cfg(test)]
mod tests;
