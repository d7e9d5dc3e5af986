//! Checks the framing of a request, removes the headers of its connection, and reads its host and its upgrade.
//!
//! hyper has checked the syntax and the lengths by then.

use std::net::Ipv6Addr;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Version};

use super::{join_cookies, to_origin_form};
use crate::headers::{has_token, is_about_connection, remove_connection_headers_except, tokens};
use crate::names::MAX_NAME_BYTES;
use crate::reason::Reason;

/// After an upgrade to one of these protocols, further requests would pass unseen.
const HTTP_PROTOCOLS: [&str; 4] = ["h2c", "h2", "http", "tls"];

/// The host and the upgrade of a request whose framing is safe.
#[derive(Debug, Clone)]
pub struct CheckedRequest {
    /// The host with its port, in its normal form; empty if the request names no valid one.
    pub authority: HeaderValue,
    name_bytes: usize,
    pub(crate) host_form: HostForm,
    /// Whether it asks to become a WebSocket.
    pub is_websocket: bool,
    /// The value of `Upgrade`, if the instance may switch to one of these protocols.
    pub upgrade: Option<HeaderValue>,
}

/// The form in which a request names its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HostForm {
    Valid,
    /// It names none, which its version of HTTP allows.
    Absent,
    /// The host is missing, malformed, or contradicts the target. A server may take a part of it for the path.
    Invalid,
}

/// Makes the changes that every request needs, whatever the rules.
///
/// # Errors
/// With the reason for the response.
pub fn framing(head: &mut Parts) -> Result<CheckedRequest, Reason> {
    let mut host = None;
    let mut has_length = false;
    let mut has_connection_headers = false;
    let mut cookie_lines = 0;
    for (name, value) in &head.headers {
        match *name {
            header::HOST if host.is_some() => return Err(Reason::BadHost),
            header::HOST => host = Some(value),
            // HTTP/2 lets these pass, and a server of HTTP/1.1 might frame them otherwise.
            header::CONTENT_LENGTH if has_length || value.is_empty() => return Err(Reason::Malformed),
            header::CONTENT_LENGTH => has_length = true,
            header::COOKIE => cookie_lines += 1,
            _ => has_connection_headers |= is_about_connection(name),
        }
    }

    let in_target = head.uri.authority().and_then(|authority| HeaderValue::from_str(authority.as_str()).ok());
    let mut checked = read_host(head.version, host, in_target.as_ref())?;
    if host.is_none()
        && let Some(authority) = in_target
    {
        head.headers.insert(header::HOST, authority);
    }
    check_target(head)?;

    // HTTP/2 splits cookies and makes every target absolute. The instance may speak HTTP/1.1.
    if head.version == Version::HTTP_2 {
        to_origin_form(&mut head.uri)?;
        if cookie_lines > 1 {
            join_cookies(&mut head.headers)?;
        }
    }

    if has_connection_headers {
        check_transfer_coding(&head.headers)?;
        checked.read_upgrade(head)?;
        end_hop(&mut head.headers);
    }
    Ok(checked)
}

impl CheckedRequest {
    /// The host in lower case, without a port or a final dot.
    #[must_use]
    pub fn host(&self) -> &str {
        std::str::from_utf8(&self.authority.as_bytes()[..self.name_bytes]).unwrap_or_default()
    }

    pub(crate) fn require_host(&self) -> Result<(), Reason> {
        match self.host_form {
            HostForm::Valid => Ok(()),
            HostForm::Absent | HostForm::Invalid => Err(Reason::BadHost),
        }
    }

    pub(crate) fn normalise_host(&self, headers: &mut HeaderMap) {
        if self.host_form == HostForm::Valid {
            headers.insert(header::HOST, self.authority.clone());
        }
    }

    /// Rules out the tunnels that could carry further requests. An upgrade is optional, so its request goes on without it.
    pub(crate) fn allow_only_websocket(&mut self, method: &Method) -> Result<(), Reason> {
        if method == Method::CONNECT {
            return Err(Reason::NoConnect);
        }
        self.upgrade = self.is_websocket.then(|| HeaderValue::from_static("websocket"));
        Ok(())
    }

    fn without_host(host_form: HostForm) -> Self {
        Self { authority: HeaderValue::from_static(""), name_bytes: 0, host_form, is_websocket: false, upgrade: None }
    }

    fn with_host(value: &HeaderValue) -> Option<Self> {
        let text = value.to_str().ok()?;
        let name_end = if text.ends_with(']') { None } else { text.rfind(':') };
        let (name, port) = text.split_at(name_end.unwrap_or(text.len()));
        let bare = name.strip_suffix('.').unwrap_or(name);
        if !(is_domain(bare) || is_ipv6_literal(name)) || !port.strip_prefix(':').is_none_or(is_port) {
            return None;
        }

        let authority = if bare.len() == name.len() && !bare.bytes().any(|byte| byte.is_ascii_uppercase()) {
            value.clone()
        } else {
            HeaderValue::try_from(bare.to_ascii_lowercase() + port).ok()?
        };
        Some(Self { authority, name_bytes: bare.len(), host_form: HostForm::Valid, is_websocket: false, upgrade: None })
    }

    fn read_upgrade(&mut self, head: &Parts) -> Result<(), Reason> {
        let headers = &head.headers;
        if head.version != Version::HTTP_11 || !has_token(headers, header::CONNECTION, "upgrade") {
            return Ok(());
        }

        self.is_websocket = head.method == Method::GET && has_token(headers, header::UPGRADE, "websocket");
        let has_body = headers.contains_key(header::TRANSFER_ENCODING)
            || headers.get(header::CONTENT_LENGTH).is_some_and(|length| length != "0");
        if self.is_websocket && has_body {
            return Err(Reason::BadFraming);
        }

        let protocols: Vec<&str> =
            tokens(headers, header::UPGRADE).filter(|protocol| !carries_http(protocol)).collect();
        if !protocols.is_empty() {
            self.upgrade = HeaderValue::try_from(protocols.join(", ")).ok();
        }
        Ok(())
    }
}

fn read_host(
    version: Version,
    field: Option<&HeaderValue>,
    in_target: Option<&HeaderValue>,
) -> Result<CheckedRequest, Reason> {
    let valid = match (field, in_target) {
        (None, _) if version == Version::HTTP_11 => None,
        (None, None) => return Ok(CheckedRequest::without_host(HostForm::Absent)),
        (Some(host), None) | (None, Some(host)) => CheckedRequest::with_host(host),
        (Some(field), Some(target)) => match (CheckedRequest::with_host(field), CheckedRequest::with_host(target)) {
            (Some(field), Some(target)) if field.authority == target.authority => Some(field),
            // Only one of the two could be passed on (RFC 9113, section 8.3.1).
            _ if version == Version::HTTP_2 && field != target => return Err(Reason::BadHost),
            _ => None,
        },
    };
    Ok(valid.unwrap_or_else(|| CheckedRequest::without_host(HostForm::Invalid)))
}

fn is_domain(name: &str) -> bool {
    let is_letter = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &[u8]| !label.is_empty() && label.iter().all(is_letter);
    name.len() <= MAX_NAME_BYTES && name.as_bytes().split(|byte| *byte == b'.').all(is_label)
}

fn is_ipv6_literal(name: &str) -> bool {
    let address = name.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    address.is_some_and(|address| address.parse::<Ipv6Addr>().is_ok())
}

fn is_port(digits: &str) -> bool {
    digits.bytes().all(|byte| byte.is_ascii_digit()) && digits.parse::<u16>().is_ok()
}

/// Only two methods can do without a path (RFC 9112, section 3.2).
fn check_target(head: &Parts) -> Result<(), Reason> {
    let is_valid = match head.uri.path() {
        "" => head.method == Method::CONNECT,
        "*" => head.method == Method::OPTIONS,
        path => path.starts_with('/'),
    };
    if is_valid { Ok(()) } else { Err(Reason::BadPath) }
}

fn check_transfer_coding(headers: &HeaderMap) -> Result<(), Reason> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let is_known = codings.next().is_none_or(|coding| coding.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if is_known && codings.next().is_none() { Ok(()) } else { Err(Reason::BadFraming) }
}

/// Looks at each word, because tolerant servers also find `h2c` in `h2c-14` or `x h2c`.
fn carries_http(protocol: &str) -> bool {
    let tokens = protocol.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '-');
    let mut names = tokens.filter_map(|word| word.split('-').next());
    names.any(|name| HTTP_PROTOCOLS.iter().any(|known| name.eq_ignore_ascii_case(known)))
}

/// Removes the headers of the client's connection. `TE: trailers` holds for the next hop too.
fn end_hop(headers: &mut HeaderMap) {
    if has_token(headers, header::TE, "trailers") {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        remove_connection_headers_except(headers, &[header::HOST, header::TE]);
    } else {
        remove_connection_headers_except(headers, &[header::HOST]);
    }
}
