//! The names that public authorities sign, by the Public Suffix List. They publish each one in the logs of Certificate Transparency.

use std::fmt;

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

/// Whether a site is served with a certificate. If it is a wildcard, that certificate should cover the hidden names directly below it.
#[must_use]
pub fn uses_certificate(site: &SiteSettings) -> bool {
    !site.passthrough && site.certificate != Some(CertificateSource::None)
}

/// The part of a hidden site's name that its certificate puts into public logs.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum OrderedName {
    /// The name itself, or a wildcard that covers it.
    One(String),
    /// Every name that is claimed under a delegation.
    EachClaim,
}

impl fmt::Display for OrderedName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(name) => write!(f, "the name {name}"),
            Self::EachClaim => f.write_str("each claimed name"),
        }
    }
}

/// The name that a proxy orders for a hidden site or delegation that has no file. `domain` is the overlay's.
///
/// `is_defined` says whether a pattern is a site or a delegation, and `is_certified_site` whether it is a site of this proxy that
/// [uses a certificate](uses_certificate).
pub fn ordered_name(
    name: &str,
    site: &SiteSettings,
    proxy: &ProxyDefinition,
    domain: &str,
    is_defined: impl Fn(&str) -> bool,
    is_certified_site: impl Fn(&str) -> bool,
) -> Option<OrderedName> {
    let is_forced = site.certificate == Some(CertificateSource::Acme);
    let is_private = is_below(name, domain) || proxy.is_local(name) || name != "*" && !is_public_name(name);
    if site.passthrough || !is_forced && (is_private || site.certificate.is_some()) {
        return None;
    }

    let is_wildcard = name.starts_with('*');
    let ordered = match proxy.acme.as_ref()?.challenge {
        AcmeChallenge::Dns if is_wildcard => wildcard_for(name)?,
        AcmeChallenge::Dns => ordered_wildcard(name, is_defined).unwrap_or_else(|| name.to_owned()),
        _ if is_wildcard => return (!is_certified_site(name)).then_some(OrderedName::EachClaim),
        _ if !is_forced && wildcard_for(name).is_some_and(|wildcard| is_certified_site(&wildcard)) => return None,
        _ => name.to_owned(),
    };
    Some(OrderedName::One(ordered))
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
    fn hidden_name_is_ordered_by_the_http_challenge_unless_another_source_has_it() {
        let proxy = ProxyDefinition::parse(r#"{"hosts":"h1","acme":true,"local_domains":"lab.example.com"}"#).unwrap();
        let is_wildcard_site = |pattern: &str| pattern == "*.wild.example.com";
        let ordered = |name, certificate| {
            let site = SiteSettings { certificate, ..SiteSettings::default() };
            ordered_name(name, &site, &proxy, "overlay.internal", is_wildcard_site, is_wildcard_site)
        };

        for name in ["nas.example.com", "example.com", "deep.nas.wild.example.com"] {
            assert_eq!(ordered(name, None), Some(OrderedName::One(name.to_owned())));
        }
        assert_eq!(ordered("*.claimed.example.com", None), Some(OrderedName::EachClaim));

        for name in ["nas.wild.example.com", "*.wild.example.com", "nas.lab.example.com", "nas.lan"] {
            assert_eq!(ordered(name, None), None, "{name}");
        }
        assert_eq!(ordered("nas.example.com", Some(CertificateSource::Files)), None);
        assert!(ordered("nas.wild.example.com", Some(CertificateSource::Acme)).is_some());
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
