//! Servers that a site names by URL, and the addresses that no such URL may lead to.
//!
//! A refused URL may contain a password, so no error quotes it.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::str::FromStr;

use http::{HeaderMap, HeaderValue};
use overlay_wire::metadata;
use rustls_pki_types::DnsName;

/// The id of a URL's server among the instances of a pool.
pub const SERVER_ID: &str = "the server";

/// The header that counts a request's passes to URLs (RFC 8586), and our entry in it.
const CDN_LOOP: &str = "cdn-loop";
const PASS_MARK: &str = "overlay-proxy";
const HTTP_PORT: u16 = 80;
const HTTPS_PORT: u16 = 443;

/// The scheme, host and port of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackendUrl {
    /// Whether the scheme is `https`.
    pub is_secure: bool,
    /// The host.
    pub host: UrlHost,
    /// The port, which may be the scheme's.
    pub port: u16,
}

/// The host of a URL.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum UrlHost {
    /// A name, in lower case.
    Name(String),
    /// An address. A mapped one is held as IPv4.
    Address(IpAddr),
}

/// The reason why a text is not a backend's URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum UrlError {
    #[error("a URL must begin with http:// or https://; for HTTP/2 or gRPC, set `protocol` too")]
    Scheme,
    #[error("a URL cannot have a user or password, because every member stores the definition")]
    Credentials,
    #[error("a URL cannot have a path, query or fragment; put a path into `rewrite.prefix` or `forward_auth.path`")]
    Path,
    #[error("the URL's host must be a name, or an address such as 192.0.2.7 or [2001:db8::7]")]
    Host,
    #[error("the URL's port must be a number from 1 to 65535")]
    Port,
    #[error("{0} is {1}, which no site may route to")]
    Address(IpAddr, ForbiddenAddress),
}

/// A kind of address that no URL may lead to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum ForbiddenAddress {
    #[error("a link-local address")]
    LinkLocal,
    #[error("a cloud's metadata service")]
    Metadata,
    #[error("an unspecified, multicast or reserved address")]
    Reserved,
}

/// Whether a target, or the key of its pool, is written as a URL.
#[must_use]
pub fn is_url(text: &str) -> bool {
    text.split_once(':').is_some_and(|(_, rest)| rest.starts_with("//"))
}

/// Notes in a request that a proxy sends it to a URL.
pub fn mark_url_pass(headers: &mut HeaderMap) {
    headers.append(CDN_LOOP, HeaderValue::from_static(PASS_MARK));
}

/// Counts how often proxies have sent a request to a URL.
#[must_use]
pub fn url_passes(headers: &HeaderMap) -> usize {
    let marks = headers.get_all(CDN_LOOP).into_iter().flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    marks.filter(|mark| mark.trim_ascii() == PASS_MARK.as_bytes()).count()
}

/// Checks an address that a URL leads to. Loopback passes, because it depends on who has named it.
///
/// # Errors
/// The kind of a forbidden address.
pub fn check_address(address: IpAddr) -> Result<(), ForbiddenAddress> {
    match final_address(address) {
        // That would be the translator's own.
        translated if translated.is_loopback() && !address.to_canonical().is_loopback() => {
            Err(ForbiddenAddress::Reserved)
        }
        IpAddr::V4(address) => check_v4(address),
        IpAddr::V6(address) => check_v6(address),
    }
}

/// Returns the IPv4 address inside a mapped, NAT64 (RFC 6052) or 6to4 (RFC 3056) address, and any other as it is.
#[must_use]
pub fn final_address(address: IpAddr) -> IpAddr {
    let IpAddr::V6(v6) = address else { return address };
    match v6.segments() {
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => {
            Ipv4Addr::from((u32::from(high) << 16) | u32::from(low)).into()
        }
        _ => address.to_canonical(),
    }
}

fn check_v4(address: Ipv4Addr) -> Result<(), ForbiddenAddress> {
    match address.octets() {
        [169, 254, ..] => Err(ForbiddenAddress::LinkLocal),
        [0 | 224..=255, ..] => Err(ForbiddenAddress::Reserved),
        _ if metadata::contains(address.into()) => Err(ForbiddenAddress::Metadata),
        _ => Ok(()),
    }
}

fn check_v6(address: Ipv6Addr) -> Result<(), ForbiddenAddress> {
    match address.segments() {
        _ if address.is_loopback() => Ok(()),
        [0xfe80..=0xfebf, ..] => Err(ForbiddenAddress::LinkLocal),
        // The low ranges and Teredo have further ways to embed IPv4, such as local NAT64 (RFC 8215).
        [0..=0x100 | 0xfec0..=0xffff, ..] | [0x2001, 0, ..] => Err(ForbiddenAddress::Reserved),
        _ if metadata::contains(address.into()) => Err(ForbiddenAddress::Metadata),
        _ => Ok(()),
    }
}

impl BackendUrl {
    /// Whether it names loopback without a lookup.
    #[must_use]
    pub fn is_loopback(&self) -> bool {
        self.host.fixed_addresses().is_some_and(|addresses| addresses.iter().all(IpAddr::is_loopback))
    }

    /// Returns the host and port as a `UrlHost` header has them.
    #[must_use]
    pub fn authority(&self) -> String {
        let host = match &self.host {
            UrlHost::Address(IpAddr::V6(address)) => format!("[{address}]"),
            host => host.to_string(),
        };
        let default_port = if self.is_secure { HTTPS_PORT } else { HTTP_PORT };
        if self.port == default_port { host } else { format!("{host}:{}", self.port) }
    }
}

impl FromStr for BackendUrl {
    type Err = UrlError;

    fn from_str(text: &str) -> Result<Self, UrlError> {
        let text = text.to_ascii_lowercase();
        let (is_secure, default_port, rest) = match text.split_once("://") {
            Some(("http", rest)) => (false, HTTP_PORT, rest),
            Some(("https", rest)) => (true, HTTPS_PORT, rest),
            _ => return Err(UrlError::Scheme),
        };

        let authority = rest.strip_suffix('/').unwrap_or(rest);
        if authority.contains('@') {
            return Err(UrlError::Credentials);
        }
        if authority.contains(['/', '?', '#']) {
            return Err(UrlError::Path);
        }

        match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) => Ok(Self { is_secure, host: UrlHost::parse(host)?, port: parse_port(port)? }),
            None => Ok(Self { is_secure, host: UrlHost::parse(authority)?, port: default_port }),
        }
    }
}

impl fmt::Display for BackendUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.is_secure { "https" } else { "http" };
        write!(f, "{scheme}://{}", self.authority())
    }
}

impl UrlHost {
    /// Returns its addresses if they need no lookup. `localhost` is always loopback (RFC 6761, section 6.3).
    #[must_use]
    pub fn fixed_addresses(&self) -> Option<Vec<IpAddr>> {
        match self {
            Self::Address(address) => Some(vec![*address]),
            Self::Name(name) if last_label(name) == "localhost" => {
                Some(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()])
            }
            Self::Name(_) => None,
        }
    }

    fn parse(text: &str) -> Result<Self, UrlError> {
        let address = match text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            Some(inner) => inner.parse().map(IpAddr::V6),
            None => text.parse().map(IpAddr::V4),
        };
        if let Ok(address) = address {
            check_address(address).map_err(|kind| UrlError::Address(address, kind))?;
            return Ok(Self::Address(address.to_canonical()));
        }

        // The C library reads 0x7f000001, 0177.0.0.1 and 127.1 as addresses.
        let last = last_label(text);
        let is_number = last.starts_with("0x") || last.bytes().all(|byte| byte.is_ascii_digit());
        if is_number || DnsName::try_from(text).is_err() {
            return Err(UrlError::Host);
        }
        Ok(Self::Name(text.to_owned()))
    }
}

impl fmt::Display for UrlHost {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Address(address) => address.fmt(f),
        }
    }
}

fn last_label(name: &str) -> &str {
    name.trim_end_matches('.').rsplit('.').next().unwrap_or_default()
}

fn parse_port(text: &str) -> Result<u16, UrlError> {
    text.parse().ok().filter(|port| *port != 0 && !text.starts_with('+')).ok_or(UrlError::Port)
}

#[cfg(test)]
mod tests;
