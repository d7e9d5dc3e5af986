//! Checks which host an HTTP request is addressed to.
//!
//! A web page in a browser on this host can send requests to loopback. If its own name resolves to this host (DNS
//! rebinding), it can read the responses too. Such a request carries that name in its `Host` header, so only addresses
//! and `localhost` are accepted.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{HeaderMap, Uri, header};

/// The host that a request is addressed to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RequestedHost {
    ThisHost,
    /// A name or an address that is not this host's.
    SomebodyElse,
    /// It names no host, or two.
    Unclear,
}

/// Classifies a request to a server that listens at `local`.
pub(crate) fn requested_host(uri: &Uri, headers: &HeaderMap, local: IpAddr) -> RequestedHost {
    match host(uri, headers) {
        None => RequestedHost::Unclear,
        Some(host) if may_be_named(&host, local) => RequestedHost::ThisHost,
        Some(_) => RequestedHost::SomebodyElse,
    }
}

/// The host a request is meant for; `None` unless it names exactly one.
fn host(uri: &Uri, headers: &HeaderMap) -> Option<String> {
    let mut fields = headers.get_all(header::HOST).iter();
    let field: Authority = fields.next()?.to_str().ok()?.parse().ok()?;
    let named = uri.authority().is_none_or(|authority| authority.host() == field.host());
    (fields.next().is_none() && named).then(|| field.host().to_ascii_lowercase())
}

/// Whether `host` means this server and cannot come from DNS rebinding.
fn may_be_named(host: &str, local: IpAddr) -> bool {
    if host == "localhost" {
        return true;
    }
    let bare = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    match bare.parse::<IpAddr>() {
        // An address cannot be rebound. A server that listens beyond loopback may be reached at any address.
        Ok(address) => address.to_canonical().is_loopback() || !local.is_loopback(),
        Err(_) => false,
    }
}
