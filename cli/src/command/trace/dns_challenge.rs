//! The step of a trace that shows a proxy's keys for the DNS challenge.

use std::net::SocketAddr;

use overlay_control::api::SiteDetail;
use overlay_routes::proxy::{AcmeChallenge, ProxyDefinition};
use overlay_routes::site::CertificateSource;

use super::tracer::RequestTracer;
use crate::units;

/// Adds the step if the site's certificate is ordered that way.
pub(super) fn show(tracer: &mut RequestTracer, proxy: &ProxyDefinition, site: &SiteDetail) {
    let Some(acme) = proxy.acme.as_ref().filter(|acme| acme.challenge == AcmeChallenge::Dns) else { return };
    if !site.info.certificate.split(", ").any(|source| source == CertificateSource::Acme.name()) {
        return;
    }

    let addresses: Vec<SocketAddr> = acme.resolvers.iter().map(|resolver| resolver.0).collect();
    let resolvers = if addresses.is_empty() { "the host's resolvers".to_owned() } else { units::list(&addresses) };
    let wait = match (acme.dns_delay, acme.dns_timeout) {
        (Some(delay), _) => format!("a fixed {delay}"),
        (None, Some(timeout)) => format!("up to {timeout} for the zone's servers"),
        (None, None) => "for the zone's servers".to_owned(),
    };
    tracer.pass("acme", format!("orders use dns-01, ask {resolvers}, and wait {wait}"));
}
