//! Brings a request into the one form that is both matched and forwarded, or refuses it (RFC 9110, 9112, 9113 and 3986).
//!
//! hyper has checked the syntax and the lengths by then. Everything else that two servers could read differently is settled here.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Uri, Version};

use crate::names::MAX_NAME_BYTES;
use crate::reason::Reason;

/// The most bytes of a path with its query.
pub const MAX_TARGET_BYTES: usize = 16 * 1024;
/// The most fields of a request.
pub const MAX_FIELDS: usize = 100;

/// The facts about a normalised request.
#[derive(Debug, Clone)]
pub struct Checked {
    /// The host with its port, as it is forwarded.
    pub authority: HeaderValue,
    name_bytes: usize,
    /// Whether it asks to become a WebSocket.
    pub is_websocket: bool,
    /// The value of `Upgrade`, if the instance may switch to one of these protocols.
    pub upgrade: Option<HeaderValue>,
}

impl Checked {
    /// The host in lower case, without a port or a final dot.
    #[must_use]
    pub fn host(&self) -> &str {
        std::str::from_utf8(&self.authority.as_bytes()[..self.name_bytes]).unwrap_or_default()
    }
}

/// Normalises a request. Afterwards it has one `Host`, a target without scheme and authority, and no hop-by-hop headers but `TE: trailers`.
///
/// # Errors
/// With the reason to answer.
pub fn request(head: &mut Parts) -> Result<Checked, Reason> {
    if head.method == Method::CONNECT {
        return Err(Reason::NoConnect);
    }
    if head.method.as_str().bytes().any(|byte| byte.is_ascii_lowercase()) {
        return Err(Reason::BadMethod);
    }
    let (mut hosts, mut host, mut cookies, mut is_unusual) = (0, None, 0, false);
    for (name, value) in &head.headers {
        match *name {
            header::HOST => (hosts, host) = (hosts + 1, Some(value)),
            header::COOKIE => cookies += 1,
            // HTTP/2 lets these pass, and a server of HTTP/1.1 might frame them otherwise.
            header::CONTENT_LENGTH if value.is_empty() || head.headers.get_all(name).iter().nth(1).is_some() => {
                return Err(Reason::Malformed);
            }
            _ => is_unusual |= is_hop_by_hop(name) || matches!(name.as_str(), "expect" | "proxy"),
        }
    }
    let in_target = head.uri.authority().map(|it| HeaderValue::from_str(it.as_str())).transpose();
    let in_target = in_target.map_err(|_| Reason::BadHost)?.as_ref().map(authority).transpose()?;
    let (mut checked, is_as_sent) = match (in_target, host.map(authority).transpose()?) {
        (Some(target), Some(field)) if target.authority == field.authority && hosts == 1 => (field, false),
        (Some(target), None) if head.version == Version::HTTP_2 => (target, false),
        (None, Some(field)) if hosts == 1 => {
            let is_as_sent = host == Some(&field.authority);
            (field, is_as_sent)
        }
        _ => return Err(Reason::BadHost),
    };
    if cookies > 1 {
        let all: Vec<&[u8]> = head.headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
        let joined = HeaderValue::from_bytes(&all.join(&b"; "[..])).map_err(|_| Reason::Malformed)?;
        head.headers.insert(header::COOKIE, joined);
    }
    if head.headers.len() > MAX_FIELDS {
        return Err(Reason::HeadTooLarge);
    }
    if is_unusual {
        checked.is_websocket = settle_hop(head)?;
        checked.upgrade = checked.is_websocket.then(|| HeaderValue::from_static("websocket"));
    }
    if is_unusual || !is_as_sent {
        head.headers.insert(header::HOST, checked.authority.clone());
    }
    target(&mut head.uri).map(|()| checked)
}

/// Checks and removes the headers that concern only the client's connection. Returns whether they ask for a WebSocket.
fn settle_hop(head: &mut Parts) -> Result<bool, Reason> {
    let headers = &mut head.headers;
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let coding = codings.next();
    if coding.is_some_and(|it| !it.as_bytes().eq_ignore_ascii_case(b"chunked")) || codings.next().is_some() {
        return Err(Reason::BadFraming);
    }
    // Only WebSocket: after an upgrade to h2c, further requests would pass unseen.
    let is_websocket = head.method == Method::GET
        && head.version == Version::HTTP_11
        && has_token(headers, header::UPGRADE, "websocket")
        && has_token(headers, header::CONNECTION, "upgrade");
    if is_websocket && (coding.is_some() || headers.get(header::CONTENT_LENGTH).is_some_and(|length| length != "0")) {
        return Err(Reason::BadFraming);
    }
    let takes_trailers = has_token(headers, header::TE, "trailers");
    strip_hop_by_hop(headers);
    // hyper answers `Expect` itself, and CGI programs would take `Proxy` for their HTTP_PROXY.
    headers.remove(header::EXPECT);
    headers.remove("proxy");
    if takes_trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
    }
    Ok(is_websocket)
}

fn is_hop_by_hop(name: &HeaderName) -> bool {
    matches!(
        name.as_str(),
        "connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
            | "keep-alive"
            | "proxy-connection"
            | "proxy-authorization"
            | "proxy-authenticate"
            | "proxy-authentication-info"
    )
}

/// Removes the headers that concern one connection only, and those that `Connection` names (RFC 9110, section 7.6.1).
pub fn strip_hop_by_hop(headers: &mut HeaderMap) {
    while let Some(name) = headers.keys().find(|name| is_hop_by_hop(name)).cloned() {
        if name == header::CONNECTION {
            let named = tokens(headers, header::CONNECTION).filter(|token| !token.eq_ignore_ascii_case("keep-alive"));
            for named in named.filter_map(|token| token.parse().ok()).collect::<Vec<HeaderName>>() {
                headers.remove(named);
            }
        }
        headers.remove(name);
    }
}

/// The elements of a header that is a list.
pub fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|token| !token.is_empty())
}

/// Whether such a list has an element, in any case.
#[must_use]
pub fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|it| it.eq_ignore_ascii_case(token))
}

fn authority(value: &HeaderValue) -> Result<Checked, Reason> {
    let text = value.to_str().map_err(|_| Reason::BadHost)?;
    let (name, port) = text.split_at(text.rfind(':').filter(|_| !text.ends_with(']')).unwrap_or(text.len()));
    let is_port = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit()) && digits.parse::<u16>().is_ok();
    let bare = name.strip_suffix('.').unwrap_or(name);
    let is_name = match name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => {
            let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
            let is_label = |label: &[u8]| !label.is_empty() && label.iter().all(is_letter);
            bare.len() <= MAX_NAME_BYTES && bare.as_bytes().split(|byte| *byte == b'.').all(is_label)
        }
    };
    if !is_name || !port.strip_prefix(':').is_none_or(is_port) {
        return Err(Reason::BadHost);
    }
    let authority = if bare.len() == name.len() && !bare.bytes().any(|byte| byte.is_ascii_uppercase()) {
        value.clone()
    } else {
        HeaderValue::try_from(bare.to_ascii_lowercase() + port).map_err(|_| Reason::BadHost)?
    };
    Ok(Checked { authority, name_bytes: bare.len(), is_websocket: false, upgrade: None })
}

fn target(uri: &mut Uri) -> Result<(), Reason> {
    let given = uri.path_and_query().ok_or(Reason::BadPath)?;
    if given.as_str().len() > MAX_TARGET_BYTES {
        return Err(Reason::TargetTooLong);
    }
    match path(given.path())? {
        Cow::Borrowed(_) if uri.authority().is_none() => {}
        Cow::Borrowed(_) if given.as_str().starts_with('/') => *uri = given.clone().into(),
        path => *uri = with_path(uri, &path)?,
    }
    Ok(())
}

/// A target with another path and the same query.
///
/// # Errors
/// When the result is no valid target.
pub fn with_path(uri: &Uri, path: &str) -> Result<Uri, Reason> {
    let text = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    PathAndQuery::try_from(text).map(Uri::from).map_err(|_| Reason::BadPath)
}

/// Whether a byte means the same with and without percent-encoding.
fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Whether a byte may stand in a path as it is.
fn is_plain(byte: u8) -> bool {
    is_unreserved(byte) || b"/!$&'()*+,;=:@[]".contains(&byte)
}

/// The byte that two hexadecimal digits stand for.
pub(crate) fn escaped(high: Option<u8>, low: Option<u8>) -> Option<u8> {
    let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
    Some((digit(high)? * 16 + digit(low)?) as u8)
}

/// Decodes all escapes. Broken ones stay.
pub(crate) fn decoded(text: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        let mut ahead = bytes.clone();
        match (byte, escaped(ahead.next(), ahead.next())) {
            (b'%', Some(byte)) => {
                decoded.push(byte);
                bytes = ahead;
            }
            _ => decoded.push(byte),
        }
    }
    decoded
}

/// The normal form of a path: one spelling of every byte, single slashes, and no dot segments.
///
/// # Errors
/// For a path with a backslash, a control character or a broken escape.
pub fn path(given: &str) -> Result<Cow<'_, str>, Reason> {
    if !given.starts_with('/') {
        return Err(Reason::BadPath);
    }
    let needs_work = |pair: &[u8]| !is_plain(pair[1]) || matches!(pair, b"//" | b"/.");
    if !given.as_bytes().windows(2).any(needs_work) {
        return Ok(Cow::Borrowed(given));
    }
    let (mut spelled, mut bytes) = (String::with_capacity(given.len()), given.bytes());
    while let Some(byte) = bytes.next() {
        let (byte, stays) = match byte {
            b'%' => {
                escaped(bytes.next(), bytes.next()).map(|byte| (byte, is_unreserved(byte))).ok_or(Reason::BadPath)?
            }
            b'\\' => return Err(Reason::BadPath),
            _ => (byte, is_plain(byte)),
        };
        match (byte.is_ascii_control(), stays) {
            (true, _) => return Err(Reason::BadPath),
            (false, true) => spelled.push(byte.into()),
            (false, false) => spelled.push_str(&format!("%{byte:02X}")),
        }
    }
    let (mut segments, mut ends_in_slash) = (Vec::new(), false);
    for segment in spelled.split('/') {
        ends_in_slash = matches!(segment, "" | "." | "..");
        match segment {
            "" | "." => {}
            ".." => _ = segments.pop(),
            _ => segments.push(segment),
        }
    }
    segments.extend(ends_in_slash.then_some(""));
    Ok(Cow::Owned(format!("/{}", segments.join("/"))))
}

/// The other ways in which servers read a normal path: with its reserved characters decoded, without the parameters after `;`, or both.
///
/// # Errors
/// When one of them has a dot segment, by which it could climb out of its rule.
pub fn other_readings(path: &str) -> Result<Vec<String>, Reason> {
    if !path.bytes().any(|byte| byte == b'%' || byte == b';') {
        return Ok(Vec::new());
    }
    let decode = |path: &str| {
        let (mut decoded, mut parts) = (String::new(), path.split('%'));
        decoded.extend(parts.next());
        for part in parts {
            match escaped(part.bytes().next(), part.as_bytes().get(1).copied()) {
                Some(b'\\') => decoded.extend(["/", &part[2..]]),
                Some(byte) if is_plain(byte) => decoded.extend(std::iter::once(byte.into()).chain(part[2..].chars())),
                _ => decoded.extend(["%", part]),
            }
        }
        decoded
    };
    let strip = |path: &str| path.split('/').filter_map(|it| it.split(';').next()).collect::<Vec<_>>().join("/");
    let (decoded, stripped) = (decode(path), strip(path));
    let readings = [strip(&decoded), decode(&stripped), decoded, stripped];
    let settle = |reading: &String| match has_dot_segment(reading) {
        true => Err(Reason::BadPath),
        false => self::path(reading).map(Cow::into_owned),
    };
    readings.iter().filter(|reading| *reading != path).map(settle).collect()
}

pub(crate) fn has_dot_segment(path: &str) -> bool {
    path.split('/').any(|segment| matches!(segment, "." | ".."))
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    pub(crate) fn head(line: &str, fields: &[(&str, &str)]) -> Parts {
        let (method, target) = line.split_once(' ').unwrap();
        let request = http::Request::builder().method(method).uri(target);
        fields.iter().fold(request, |it, (name, value)| it.header(*name, *value)).body(()).unwrap().into_parts().0
    }

    #[test]
    fn paths_get_one_spelling() {
        for (given, normal) in [
            ("/", "/"),
            ("/a/%2e%2e/..//b%2fc", "/b%2Fc"),
            ("//a///b/", "/a/b/"),
            ("/a/b/..", "/a/"),
            ("/../..", "/"),
            ("/%61dmin/.well-known", "/admin/.well-known"),
            ("/é|%252e", "/%C3%A9%7C%252e"),
        ] {
            assert_eq!(path(given).as_deref(), Ok(normal), "{given}");
        }
        for bad in ["*", "a", "/a\\b", "/%00", "/%0d%0a", "/%", "/%g1"] {
            assert_eq!(path(bad), Err(Reason::BadPath), "{bad}");
        }
    }

    #[test]
    fn hidden_dot_segments_are_refused() {
        for bad in ["/a/..%2Fb", "/a/..;/b", "/a%5C..%5Cb", "/a/..%3B/b", "/a/.;x"] {
            assert_eq!(other_readings(bad), Err(Reason::BadPath), "{bad}");
        }
        assert_eq!(other_readings("/a%20b"), Ok(Vec::new()));
    }

    #[test]
    fn host_is_forwarded_as_it_is_matched() {
        let mut sent = head("GET /", &[("host", "Shop.Example.COM.:8443"), ("connection", "host, x-a"), ("x-a", "1")]);
        assert_eq!(request(&mut sent).unwrap().host(), "shop.example.com");
        assert_eq!((sent.headers.len(), sent.headers["host"].to_str().unwrap()), (1, "shop.example.com:8443"));
        for bad in ["", "a b", "a/b", "a@b", "a:", "a:+1", "a:70000", "a..b", ".", "[::1", "[x]", "a:1:2"] {
            assert_eq!(request(&mut head("GET /", &[("host", bad)])).err(), Some(Reason::BadHost), "{bad}");
        }
        assert_eq!(request(&mut head("GET /", &[("host", "[::1]:80")])).unwrap().host(), "[::1]");
    }

    #[test]
    fn absolute_target_without_a_path_gets_one() {
        let mut sent = head("GET http://a?x=1", &[("host", "a")]);
        request(&mut sent).unwrap();
        assert_eq!(sent.uri.path_and_query().unwrap().as_str(), "/?x=1");
    }

    proptest! {
        #[test]
        fn normal_path_is_its_own_normal_form(given in "(/|\\.|%2[eEfF5]|%5c|;|[ab]|é){0,12}") {
            if let Ok(normal) = path(&format!("/{given}")) {
                prop_assert_eq!(path(&normal), Ok(normal.clone()));
                prop_assert!(!has_dot_segment(&normal) && !normal.contains("//"));
                let _ = other_readings(&normal);
            }
        }
    }
}
