//! The headers that tell a backend who the client is. A client cannot set them, unless it is a trusted proxy.

use std::net::{IpAddr, SocketAddr};

use http::header::{HeaderMap, HeaderName, HeaderValue};

use crate::normalise::tokens;
use crate::values::{Range, is_in};

/// The addresses of the client and of the trusted proxies after it.
pub const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The scheme that the client used.
pub const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The host that the client asked for.
pub const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// The client's address alone, as nginx sends it.
pub const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The user whose password was checked.
pub const USER: HeaderName = HeaderName::from_static("x-forwarded-user");
/// The client's certificate (RFC 9440).
pub const CERTIFICATE: HeaderName = HeaderName::from_static("client-cert");
/// The subject of that certificate.
pub const SUBJECT: HeaderName = HeaderName::from_static("x-client-subject");

/// Further headers that only a proxy may send. Some servers prefer the URL in them to the one that was matched.
const OTHER_CLAIMS: [&str; 6] =
    ["x-real-ip", "x-client-subject", "x-original-url", "x-original-uri", "x-original-method", "x-rewrite-url"];

/// The client of a request that has come through trusted proxies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Origin {
    /// The last address in the chain that is not trusted.
    pub client: IpAddr,
    /// The value of `X-Forwarded-For` from the client on.
    pub chain: HeaderValue,
    /// Whether the client used HTTPS, if a proxy says so.
    pub is_https: Option<bool>,
}

/// Reads what a trusted `peer` says about its client.
#[must_use]
pub fn origin(headers: &HeaderMap, peer: IpAddr, trusted: &[Range]) -> Origin {
    let lines = headers.get_all(FOR).iter().rev();
    let listed = lines.flat_map(|line| line.as_bytes().rsplit(|byte| *byte == b','));
    let address = |bytes: &[u8]| {
        let text = std::str::from_utf8(bytes).ok()?.trim();
        text.parse().or_else(|_| text.parse().map(|at: SocketAddr| at.ip())).ok().map(|it: IpAddr| it.to_canonical())
    };
    let (mut client, mut chain) = (peer, peer.to_string());
    for earlier in listed.map_while(address).take(16) {
        if !is_in(trusted, client) {
            break;
        }
        (client, chain) = (earlier, format!("{earlier}, {chain}"));
    }
    let is_https = tokens(headers, PROTO).last().map(|scheme| scheme.eq_ignore_ascii_case("https"));
    Origin { client, chain: HeaderValue::try_from(chain).expect("addresses are ASCII"), is_https }
}

/// Whether a name begins with another, for a server that does not tell `-` from `_` or `.`, as CGI does not.
fn begins_like(name: &str, start: &str) -> bool {
    let is_same = |(a, b): (u8, u8)| a == b || !a.is_ascii_alphanumeric() && !b.is_ascii_alphanumeric();
    name.len() >= start.len() && name.bytes().zip(start.bytes()).all(is_same)
}

/// Whether such a server takes two names for one.
pub(crate) fn is_alike(name: &str, other: &str) -> bool {
    name.len() == other.len() && begins_like(name, other)
}

/// Removes these headers and their look-alikes.
pub fn remove_alike(headers: &mut HeaderMap, names: &[impl AsRef<str>]) {
    let is_listed = |name: &&HeaderName| names.iter().any(|other| is_alike(name.as_str(), other.as_ref()));
    for name in headers.keys().filter(is_listed).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

/// Removes the headers that speak about the client, those in `protected`, and their look-alikes.
pub fn remove_claims(headers: &mut HeaderMap, protected: &[HeaderName]) {
    let is_claim = |name: &&HeaderName| {
        let name = name.as_str();
        let is_like = |other: &str| is_alike(name, other);
        let is_known = match name.as_bytes() {
            [b'x', ..] => begins_like(name, "x-forwarded-") || OTHER_CLAIMS.into_iter().any(is_like),
            [b'c', b'l', ..] => begins_like(name, "client-cert"),
            _ => name == "forwarded",
        };
        is_known || protected.iter().map(HeaderName::as_str).any(is_like)
    };
    for name in headers.keys().filter(is_claim).cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::tests::head;

    #[test]
    fn client_is_the_last_address_that_is_not_trusted() {
        let trusted = [Range("10.0.0.0/8".parse().unwrap())];
        let client =
            |chain| origin(&head("GET /", &[("x-forwarded-for", chain)]).headers, [10, 0, 0, 1].into(), &trusted);
        assert_eq!(client("10.9.9.9, 192.0.2.7, 10.0.0.2").chain, "192.0.2.7, 10.0.0.2, 10.0.0.1");
        assert_eq!(client("192.0.2.7:4711").client, IpAddr::from([192, 0, 2, 7]));
        assert_eq!(client("192.0.2.7, unknown").client, IpAddr::from([10, 0, 0, 1]));
    }

    #[test]
    fn look_alikes_go_and_other_underscores_stay() {
        let names =
            ["x_forwarded_for", "x-forwarded.user", "x_real_ip", "forwarded", "client_cert", "x_user", "x_other"];
        let mut headers = head("GET /", &names.map(|name| (name, "1"))).headers;
        remove_claims(&mut headers, &[HeaderName::from_static("x-user")]);
        assert_eq!(headers.keys().collect::<Vec<_>>(), ["x_other"]);
    }
}
