//! The syntax of a DNS label, which container names and service names must follow.

/// The longest label (RFC 1035).
pub const MAX_LABEL_BYTES: usize = 63;

/// Whether a string is a label that can be published: lower-case letters and digits, with `-` and `_` allowed except at
/// the ends.
#[must_use]
pub fn is_label(text: &str) -> bool {
    let inner = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || matches!(byte, b'-' | b'_');
    let bytes = text.as_bytes();
    let ends = |byte: Option<&u8>| byte.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    bytes.len() <= MAX_LABEL_BYTES && bytes.iter().copied().all(inner) && ends(bytes.first()) && ends(bytes.last())
}

/// The longest name in text form, without the final dot (RFC 1035).
pub(crate) const MAX_DOMAIN_NAME_BYTES: usize = 253;

/// Whether a string is one such label, or several with dots between them.
#[must_use]
pub fn is_domain_name(text: &str) -> bool {
    text.len() <= MAX_DOMAIN_NAME_BYTES && text.split('.').all(is_label)
}
