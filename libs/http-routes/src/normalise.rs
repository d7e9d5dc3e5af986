//! The steps that bring a request into its normal form (RFC 9110, 9112, 9113 and 3986).
//!
//! Every request takes [`framing`]. The other steps apply only where a rule depends on them, which
//! [`Site::route`](crate::Site::route) and [`access::admit`](crate::access::admit) decide. [`request`] takes them all.

mod checked;

use std::borrow::Cow;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Uri};

pub(crate) use self::checked::HostForm;
pub use self::checked::{CheckedRequest, framing};
pub use crate::headers::{has_token, tokens};
use crate::headers::{is_proxy_login, remove_where};
use crate::reason::Reason;

/// The most bytes of a path that rules are matched against. In [`request`], the query counts too.
pub(crate) const MAX_TARGET_BYTES: usize = 16 * 1024;
/// The most fields that [`request`] accepts.
pub const MAX_FIELDS: usize = 100;

/// The form in which instances get paths. It is written as the boolean `normalise_paths`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Deserialize)]
#[serde(from = "bool")]
pub enum PathForm {
    /// As the client has sent them, wherever the rules allow it.
    #[default]
    AsSent,
    /// Always in their normal form.
    Normalised,
}

impl From<bool> for PathForm {
    fn from(is_normalised: bool) -> Self {
        if is_normalised { Self::Normalised } else { Self::AsSent }
    }
}

/// Normalises a whole request. Afterwards it has one `Host`, a target without scheme and authority, and no hop-by-hop headers but `TE: trailers`.
///
/// # Errors
/// With the reason for the response.
pub fn request(head: &mut Parts) -> Result<CheckedRequest, Reason> {
    let mut checked = for_site(head)?;
    checked.allow_only_websocket(&head.method)?;
    check_method(&head.method)?;

    join_cookies(&mut head.headers)?;
    if head.headers.len() > MAX_FIELDS {
        return Err(Reason::HeadTooLarge);
    }
    remove_where(&mut head.headers, |name| is_proxy_login(name) || matches!(name.as_str(), "expect" | "proxy"));
    checked.normalise_host(&mut head.headers);

    if head.uri.path_and_query().is_some_and(|target| target.as_str().len() > MAX_TARGET_BYTES) {
        return Err(Reason::TargetTooLong);
    }
    head.uri = target(&head.uri)?;
    Ok(checked)
}

/// Checks the framing of a request, and the host by which its site is chosen.
///
/// # Errors
/// With the reason for the response.
pub fn for_site(head: &mut Parts) -> Result<CheckedRequest, Reason> {
    if head.method == Method::CONNECT {
        return Err(Reason::NoConnect);
    }

    let checked = framing(head)?;
    checked.require_host()?;
    to_origin_form(&mut head.uri)?;
    Ok(checked)
}

/// Refuses lower-case letters, because only some servers take `delete` for `DELETE`.
pub(crate) fn check_method(method: &Method) -> Result<(), Reason> {
    if method.as_str().bytes().any(|byte| byte.is_ascii_lowercase()) {
        return Err(Reason::BadMethod);
    }
    Ok(())
}

pub(crate) fn join_cookies(headers: &mut HeaderMap) -> Result<(), Reason> {
    let lines = headers.get_all(header::COOKIE);
    if lines.iter().count() > 1 {
        let lines: Vec<&[u8]> = lines.iter().map(HeaderValue::as_bytes).collect();
        let joined = HeaderValue::from_bytes(&lines.join(&b"; "[..])).map_err(|_| Reason::Malformed)?;
        headers.insert(header::COOKIE, joined);
    }
    Ok(())
}

/// Takes scheme and authority out of an absolute target.
pub(crate) fn to_origin_form(uri: &mut Uri) -> Result<(), Reason> {
    if uri.scheme().is_some() {
        *uri = match uri.path_and_query() {
            Some(target) if target.as_str().starts_with('/') => target.clone().into(),
            _ => with_path(uri, uri.path())?,
        };
    }
    Ok(())
}

/// A target with the normal form of its path.
///
/// # Errors
/// When the path is too long, or has no normal form.
pub fn target(uri: &Uri) -> Result<Uri, Reason> {
    if uri.path().len() > MAX_TARGET_BYTES {
        return Err(Reason::TargetTooLong);
    }
    match path(uri.path())? {
        Cow::Borrowed(_) if uri.scheme().is_none() => Ok(uri.clone()),
        normal => with_path(uri, &normal),
    }
}

/// Whether [`target`] would leave a path as it is.
pub(crate) fn is_normal(given: &str) -> bool {
    given.len() <= MAX_TARGET_BYTES && path(given).is_ok_and(|normal| normal == given)
}

/// A target with another path and the same query.
///
/// # Errors
/// When the result is not a valid target.
pub fn with_path(uri: &Uri, path: &str) -> Result<Uri, Reason> {
    let text = uri.query().map_or_else(|| path.to_owned(), |query| format!("{path}?{query}"));
    PathAndQuery::try_from(text).map(Uri::from).map_err(|_| Reason::BadPath)
}

/// Whether a byte means the same with and without percent-encoding.
pub(crate) fn is_unreserved(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_' | b'~')
}

/// Whether a byte may appear in a path as it is.
pub(crate) fn is_plain(byte: u8) -> bool {
    is_unreserved(byte) || b"/!$&'()*+,;=:@[]".contains(&byte)
}

/// The byte that two hexadecimal digits stand for.
pub(crate) fn escaped(high: Option<u8>, low: Option<u8>) -> Option<u8> {
    let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
    Some((digit(high)? * 16 + digit(low)?) as u8)
}

/// Decodes all escapes. Broken ones stay.
pub(crate) fn decoded(text: &[u8]) -> Vec<u8> {
    decoded_where(text, |_| true)
}

/// Decodes the escapes of the chosen bytes.
pub(crate) fn decoded_where(text: &[u8], is_decoded: impl Fn(u8) -> bool) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(text.len());
    let mut bytes = text.iter().copied();
    while let Some(byte) = bytes.next() {
        let mut ahead = bytes.clone();
        match (byte, escaped(ahead.next(), ahead.next())) {
            (b'%', Some(byte)) if is_decoded(byte) => {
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
pub(crate) fn other_readings(path: &str) -> Result<Vec<String>, Reason> {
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
