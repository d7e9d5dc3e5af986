//! Responds to the health probes of load balancers.
//!
//! Only a request that found no route can be a probe, so no application loses the path.

use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;

use hyper::header::{self, HeaderValue};
use hyper::http::uri::Authority;
use overlay_routes::Reason;

use crate::request::context::RequestContext;
use crate::response::EarlyResponse;

const HEALTH_PATH: &str = "/healthz";

/// Replaces a refusal by the proxy's state, if the request is a probe.
pub(super) fn intercept_probe(context: &RequestContext<'_>, refusal: EarlyResponse) -> EarlyResponse {
    // A probe by name is about a site, and must fail when that site is gone.
    let head = &context.head;
    let mut hosts = head.headers.get_all(header::HOST).iter();
    let is_nameless = hosts.next().is_none_or(is_address) && hosts.next().is_none();
    if head.uri.path() != HEALTH_PATH || !is_nameless {
        return refusal;
    }

    let response = refusal.into_response();
    if !matches!(response.extensions().get(), Some(Reason::BadHost | Reason::NoSite | Reason::NoRule)) {
        return response.into();
    }
    if context.shared.is_daemon_away.load(Relaxed) { Reason::DaemonAway.into() } else { Reason::Healthy.into() }
}

fn is_address(host: &HeaderValue) -> bool {
    let Ok(authority) = Authority::try_from(host.as_bytes()) else { return false };
    authority.host().trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
}
