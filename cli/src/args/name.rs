//! Arguments that take a name in place of an address.

use std::net::IpAddr;

use overlay_wire::Prefix;

use super::prefix_or_address;

/// A name that has yet to be resolved, or an address or prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum NameOr<T> {
    Name(String),
    Literal(T),
}

pub(crate) fn name_or_address(text: &str) -> Result<NameOr<IpAddr>, String> {
    if is_name(text) {
        return Ok(NameOr::Name(text.to_owned()));
    }
    text.parse().map(NameOr::Literal).map_err(|_| "expected a name or an IP address".to_owned())
}

pub(crate) fn domain_name_or_address(text: &str) -> Result<NameOr<IpAddr>, String> {
    if text.starts_with("domain:") { Ok(NameOr::Name(text.to_owned())) } else { name_or_address(text) }
}

pub(crate) fn name_or_prefix(text: &str) -> Result<NameOr<Prefix>, String> {
    if is_name(text) {
        return Ok(NameOr::Name(text.to_owned()));
    }
    prefix_or_address(text).map(NameOr::Literal)
}

/// Whether a word is neither an address nor a prefix, nor a mistyped one.
pub(crate) fn is_name(text: &str) -> bool {
    let text = text.strip_prefix("device:").unwrap_or(text);
    let is_like_ipv4 = text.contains('.') && text.chars().all(|c| c.is_ascii_digit() || "./".contains(c));
    !text.is_empty() && !is_like_ipv4 && !text.contains(':')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mistyped_address_is_not_taken_for_a_name() {
        for text in ["", "10.42.1", "10.42.1.256", "10.42.1.0/33", "fd42:::1"] {
            assert!(name_or_prefix(text).is_err(), "{text}");
        }
        for text in ["web", "shop/web", "device:phone", "012345678901", "web.ctr.overlay.internal"] {
            assert_eq!(name_or_prefix(text), Ok(NameOr::Name(text.to_owned())));
        }
    }
}
