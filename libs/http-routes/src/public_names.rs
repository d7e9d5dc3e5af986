//! The names that public authorities sign, by the Public Suffix List. They publish each one in the logs of Certificate Transparency.

use crate::ProxyDefinition;
use crate::names::is_below;
use crate::proxy::AcmeChallenge;
use crate::site::{CertificateSource, SiteSettings};

/// Whether a name lies below a top-level domain for which public authorities sign.
#[must_use]
pub fn is_public_name(name: &str) -> bool {
    let name = name.strip_prefix("*.").unwrap_or(name);
    let is_known = psl::suffix(name.as_bytes()).is_some_and(|suffix| suffix.is_known());

    is_known && name.contains('.') && !name.ends_with(".arpa") && !name.ends_with(".onion")
}

/// The wildcard that covers a name; `None` if it would stand directly on a public suffix.
#[must_use]
pub fn wildcard_for(name: &str) -> Option<String> {
    let (_, parent) = name.split_once('.')?;
    psl::domain_str(parent).map(|_| format!("*.{parent}"))
}

/// The wildcard that the DNS challenge orders for a host name, unless it orders the name itself. `is_defined` says whether a
/// pattern is a site or a delegation.
pub fn ordered_wildcard(name: &str, is_defined: impl Fn(&str) -> bool) -> Option<String> {
    // If a wildcard stands on the name, its challenge works for the name too, and the parent's may not.
    wildcard_for(name).filter(|parent| is_defined(parent) || !is_defined(&format!("*.{name}")))
}

/// The name that a proxy orders for a hidden site that has no file. `domain` is the overlay's.
pub fn ordered_name(
    name: &str,
    site: &SiteSettings,
    proxy: &ProxyDefinition,
    domain: &str,
    is_defined: impl Fn(&str) -> bool,
) -> Option<String> {
    let is_forced = site.certificate == Some(CertificateSource::Acme);
    let is_own = is_below(name, domain) || proxy.is_local(name);
    if site.passthrough || !is_forced && (is_own || site.certificate.is_some()) {
        return None;
    }

    let is_wildcard = name.starts_with('*');
    match proxy.acme.as_ref()?.challenge {
        AcmeChallenge::Dns if is_wildcard => wildcard_for(name),
        AcmeChallenge::Dns => Some(ordered_wildcard(name, is_defined).unwrap_or_else(|| name.to_owned())),
        _ => (is_forced && !is_wildcard).then(|| name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_names_are_told_from_public_ones() {
        for name in ["localhost", "app", "printer.lan", "*.a.internal", "nas.home.arpa", "a.local", "a.test"] {
            assert!(!is_public_name(name), "{name}");
        }
        for name in ["example.com", "*.example.co.za", "me.duckdns.org", "example.xn--p1ai"] {
            assert!(is_public_name(name), "{name}");
        }
    }

    #[test]
    fn no_wildcard_stands_on_a_public_suffix() {
        for name in ["example.com", "example.co.uk", "me.duckdns.org", "printer.lan", "*.com", "*", "localhost"] {
            assert_eq!(wildcard_for(name), None, "{name}");
        }
        assert_eq!(wildcard_for("a.me.duckdns.org").unwrap(), "*.me.duckdns.org");
        assert_eq!(wildcard_for("*.example.com").unwrap(), "*.example.com");
    }
}
