//! Steps 5 and 7: the changes that a rule makes to a request and to its response.

use std::net::SocketAddr;

use hyper::header::{self, HeaderMap, HeaderValue};
use overlay_routes::location::LocationRewrite;
use overlay_routes::{Reason, cache, cors, forwarded};

use super::context::{MatchedRoute, RequestContext};
use super::ingress::{self, LastChanges};
use super::mode::ProxyMode;

use crate::filters::compress;
use crate::response::ProxyResponse;
use crate::tables::CompiledBackend;

/// Gives a request the form in which the backend gets it. `identity` has the headers from authentication.
pub(super) fn request(
    context: &mut RequestContext<'_>,
    route: &MatchedRoute,
    backend: &CompiledBackend,
    identity: HeaderMap,
) -> Result<(), Reason> {
    let last_changes = LastChanges::prepare(context, route)?;
    describe_client(context, route, identity);

    let rule = route.rule();
    let head = &mut context.head;
    if let Some(changes) = &rule.request_headers {
        changes.apply(&mut head.headers);
    }

    if let Some(rewrite) = &rule.rewrite {
        head.uri = rewrite.apply(rule.matched(), &head.uri)?;
        let of_url = backend.host.as_deref().filter(|_| rewrite.host_from_url).cloned();
        if let Some(host) = of_url.or_else(|| rewrite.host.as_ref()?.0.parse().ok()) {
            head.headers.insert(header::HOST, host);
        }
    }

    if let Some(changes) = &backend.request_headers {
        changes.apply(&mut head.headers);
    }
    if let Some(changes) = last_changes {
        changes.apply(context, route)?;
    }
    Ok(())
}

/// Leads an instance's redirect to itself through the proxy, if the rule says so.
pub(super) fn location(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    backend: &CompiledBackend,
    instance: SocketAddr,
    response: &mut HeaderMap,
) {
    let rule = route.rule();
    if !rule.rewrite.as_ref().is_some_and(|rewrite| rewrite.location) {
        return;
    }

    let address = instance.to_string();
    let hosts = [backend.host.as_deref(), context.head.headers.get(header::HOST)];
    let aliases: Vec<&str> = hosts.into_iter().flatten().flat_map(HeaderValue::to_str).chain([&*address]).collect();
    let Ok(authority) = route.checked.authority.to_str() else { return };

    let location_rewrite = LocationRewrite { rule, scheme: context.client.scheme, authority, aliases: &aliases };
    if let Some(changed) = response.get(header::LOCATION).and_then(|location| location_rewrite.apply(location)) {
        response.insert(header::LOCATION, changed);
    }
}

/// Applies the rule's filters to a response, also to a local one.
pub(super) fn response(
    context: &RequestContext<'_>,
    route: &MatchedRoute,
    allowed_origin: Option<HeaderValue>,
    response: &mut ProxyResponse,
) {
    if let Some(extras) = &route.plan().nginx {
        ingress::set_limited_status(extras, response);
    }

    let rule = route.rule();
    let request = &context.head;
    let headers = response.headers_mut();
    if let Some(changes) = &rule.response_headers {
        changes.apply(headers);
    }

    // A cache further on must not hand one user's session to the next.
    if rule.forward_auth.is_some() && headers.contains_key(header::SET_COOKIE) {
        cache::make_private(headers);
    }

    if let Some(policy) = &rule.cors {
        if cors::is_preflight(request) {
            headers.extend(policy.preflight(&request.headers));
        }
        policy.mark(allowed_origin, headers);
    }

    if rule.compress && !response.status().is_informational() {
        compress(request, response);
    }
}

/// Replaces the client's claims about itself with what the proxy has verified.
fn describe_client(context: &mut RequestContext<'_>, route: &MatchedRoute, identity: HeaderMap) {
    if route.plan().nginx.is_some() {
        ingress::describe_scheme(context);
    }

    let headers = &mut context.head.headers;
    let protected = &route.plan().protected;

    if !protected.is_empty() {
        forwarded::remove_alike(headers, protected);
    }
    match route.mode {
        ProxyMode::Site(_) | ProxyMode::Gateway { .. } => context.client.add_forwarded_headers(route, headers),
        ProxyMode::Mesh(_) => {}
    }

    if !identity.is_empty() {
        headers.extend(identity);
    }
    if let Some(tls) = &context.caller.tls
        && tls.client_auth.is_some()
    {
        headers.extend(tls.client_cert_headers.clone());
    }
}
