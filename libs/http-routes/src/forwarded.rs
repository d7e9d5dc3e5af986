//! The headers that tell a backend who the client is. A client cannot set them, unless it is a trusted proxy.

use std::net::{IpAddr, SocketAddr};

use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use crate::headers::{is_about_connection, is_proxy_login, remove_where, tokens};
use crate::values::{Range, is_in};

/// The addresses of the client and of the trusted proxies after it.
pub const FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
/// The scheme that the client used.
pub const PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
/// The host that the client asked for.
pub const HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// The port that the client called.
pub const PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
/// The client's address alone, as nginx sends it.
pub const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// The user whose password was checked.
pub const USER: HeaderName = HeaderName::from_static("x-forwarded-user");
/// The client's certificate (RFC 9440).
pub const CERTIFICATE: HeaderName = HeaderName::from_static("client-cert");
/// The subject of that certificate.
pub const SUBJECT: HeaderName = HeaderName::from_static("x-client-subject");

/// Further headers that only a proxy may send. Some servers prefer the URL in them to the one that was matched.
const OTHER_SPOOFABLE: [&str; 6] =
    ["x-real-ip", "x-client-subject", "x-original-url", "x-original-uri", "x-original-method", "x-rewrite-url"];

/// The client of a request that has come through trusted proxies.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardedClient {
    /// The last address in the chain that is not trusted.
    pub client: IpAddr,
    /// The value of `X-Forwarded-For` from the client on.
    pub chain: HeaderValue,
    /// Whether the client used HTTPS, if a proxy says so.
    pub is_https: Option<bool>,
}

/// Reads what a trusted `peer` says about its client.
#[must_use]
pub fn origin(headers: &HeaderMap, peer: IpAddr, trusted: &[Range]) -> ForwardedClient {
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
    ForwardedClient { client, chain: HeaderValue::try_from(chain).expect("addresses are ASCII"), is_https }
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

/// Whether clients log in with a header. A rule replaces it only after its login has seen it, and only on its own paths.
#[must_use]
pub fn is_credential(name: &HeaderName) -> bool {
    name == header::AUTHORIZATION || name == header::COOKIE
}

/// Removes these headers and their look-alikes.
pub fn remove_alike(headers: &mut HeaderMap, names: &[impl AsRef<str>]) {
    remove_where(headers, |name| is_listed(name, names));
}

/// Removes the headers that speak about the client or to a proxy, those in `protected`, and their look-alikes.
pub fn remove_spoofable(headers: &mut HeaderMap, protected: &[HeaderName]) {
    remove_where(headers, |name| is_spoofable(name) || is_listed(name, protected));
}

/// The same for a request of a trusted proxy. Its `X-Forwarded-` headers stay, apart from those that [`origin`] reads.
pub fn remove_spoofable_except_forwarded(headers: &mut HeaderMap, protected: &[HeaderName]) {
    // The proxy in front may have passed a client's look-alike on.
    let is_kept = |name: &HeaderName| {
        let rest = name.as_str().strip_prefix("x-forwarded-");
        let is_exact = rest.is_some_and(|rest| rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-'));
        is_exact && name != FOR && name != PROTO
    };
    remove_where(headers, |name| is_spoofable(name) && !is_kept(name) || is_listed(name, protected));
}

/// Removes the trailers that would frame or address a request if a server merged them into its headers.
pub fn remove_framing(trailers: &mut HeaderMap) {
    remove_where(trailers, |name| is_about_connection(name) || matches!(name.as_str(), "host" | "content-length"));
}

fn is_listed(name: &HeaderName, names: &[impl AsRef<str>]) -> bool {
    names.iter().any(|listed| is_alike(name.as_str(), listed.as_ref()))
}

pub(crate) fn is_spoofable(name: &HeaderName) -> bool {
    let text = name.as_str();
    match text.as_bytes() {
        [b'x', ..] => begins_like(text, "x-forwarded-") || is_listed(name, &OTHER_SPOOFABLE),
        [b'c', b'l', ..] => begins_like(text, "client-cert"),
        // CGI programs would take `Proxy` for their HTTP_PROXY.
        [b'p', ..] => text == "proxy" || is_proxy_login(name),
        _ => text == "forwarded",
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
        remove_spoofable(&mut headers, &[HeaderName::from_static("x-user")]);
        assert_eq!(headers.keys().collect::<Vec<_>>(), ["x_other"]);
    }
}
