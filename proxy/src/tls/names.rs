//! The names of a server's certificate. The common name counts only if there are no alternative names (RFC 6125, 6.4.4).

use std::net::IpAddr;

use overlay_control::first_names;
use overlay_routes::names::certificate_names;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::GeneralName;

use super::failure::TlsFailure;

/// The most characters of a name in a message.
const MAX_SHOWN_CHARS: usize = 80;

pub(super) fn has_only_common_name(certificate: &X509Certificate<'_>) -> bool {
    matches!(certificate.subject_alternative_name(), Ok(None))
}

pub(super) fn alternative_names<'a>(certificate: &'a X509Certificate<'_>) -> &'a [GeneralName<'a>] {
    certificate.subject_alternative_name().ok().flatten().map_or(&[], |extension| &extension.value.general_names)
}

/// Whether a certificate is for a DNS name, an address or a URI.
pub(super) fn covers(certificate: &X509Certificate<'_>, expected: &str) -> bool {
    let expected_address = expected.parse::<IpAddr>().ok();
    let is_dns_name = expected_address.is_none() && !expected.contains(':');
    let covers_dns_name =
        |name: &str| is_dns_name && certificate_names(expected).any(|covering| covering.eq_ignore_ascii_case(name));

    if has_only_common_name(certificate) {
        return common_name(certificate).is_some_and(|name| match name.parse() {
            Ok(address) => expected_address == Some(address),
            Err(_) => covers_dns_name(name),
        });
    }
    alternative_names(certificate).iter().any(|name| match name {
        GeneralName::DNSName(name) => covers_dns_name(name),
        GeneralName::IPAddress(bytes) => expected_address.is_some() && expected_address == address(bytes),
        GeneralName::URI(uri) => !is_dns_name && *uri == expected,
        _ => false,
    })
}

/// The failure of a certificate that has none of the expected names.
pub(super) fn mismatch(certificate: &X509Certificate<'_>, expected: &[String]) -> TlsFailure {
    let mut presented = Vec::new();
    for name in alternative_names(certificate) {
        match name {
            GeneralName::DNSName(name) | GeneralName::URI(name) => presented.push(printable(name)),
            GeneralName::IPAddress(bytes) => presented.extend(address(bytes).as_ref().map(IpAddr::to_string)),
            _ => {}
        }
    }
    if has_only_common_name(certificate) {
        presented.extend(common_name(certificate).map(printable));
    }

    let presented = if presented.is_empty() { "no name".to_owned() } else { first_names(presented) };
    TlsFailure::WrongName { presented, wanted: first_names(expected) }
}

fn common_name<'a>(certificate: &'a X509Certificate<'_>) -> Option<&'a str> {
    certificate.subject().iter_common_name().last()?.as_str().ok()
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(octets.into()),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    }
}

fn printable(name: &str) -> String {
    name.escape_default().take(MAX_SHOWN_CHARS).collect()
}
