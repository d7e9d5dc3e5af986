//! Decides which host orders a certificate, and which of two certificates stays.
//!
//! The hosts are ranked by their hash with the name. The first orders, and each further one steps in later.
//! A partition costs a duplicate, and no lock can get stuck.

use std::cmp::Ordering;
use std::time::Duration;

use overlay_control::api::ProxyRunState;
use overlay_routes::proxy::AcmeChallenge;

use super::inner::{domain_of, has_old_form, is_authority};
use super::public_pki::TrustLevel;
use crate::clock::unix_ms;
use crate::digest;
use crate::tables::ActiveTables;
use crate::tls::certificate::TlsCertificate;

/// The time that a running proxy gets to order, before the next one does.
const TIME_TO_ORDER: Duration = Duration::from_secs(120);
/// The time that a reachable host gets to start its proxy.
const TIME_TO_START: Duration = Duration::from_secs(15);

/// How long this host waits for those ranked before it to order a certificate.
pub(super) fn order_delay(name: &str, tables: &ActiveTables) -> Duration {
    let own_rank = rank(name, &tables.host);
    let needs_dns =
        !is_authority(name) && tables.settings.acme.as_ref().is_some_and(|acme| acme.challenge == AcmeChallenge::Dns);

    tables
        .other_peers()
        .filter(|peer| rank(name, &peer.host.name) < own_rank)
        .map(|peer| match peer.host.state {
            ProxyRunState::Running if needs_dns && !peer.has_dns_provider => Duration::ZERO,
            ProxyRunState::Running => TIME_TO_ORDER,
            ProxyRunState::Stopped => TIME_TO_START,
            ProxyRunState::Unreachable => Duration::ZERO,
        })
        .sum()
}

/// A host's rank for a name. The lowest hash orders first, and the host name breaks ties.
pub(super) fn rank<'a>(name: &str, host: &'a str) -> (u64, &'a str) {
    (digest::short(&[name, host]), host)
}

/// Whether a revoked host may have a certificate's key, or the proxy now uses another authority or another form of its own.
///
/// An authority that fewer clients trust takes over only when the certificate is due anyway.
pub(super) fn must_replace(certificate: &TlsCertificate, tables: &ActiveTables) -> bool {
    let is_outdated =
        tables.settings.replace_old_authorities && is_authority(&certificate.bundle.name) && has_old_form(certificate);
    is_outdated || is_compromised(certificate, tables) || !has_acceptable_origin(certificate, tables)
}

fn has_acceptable_origin(certificate: &TlsCertificate, tables: &ActiveTables) -> bool {
    let bundle = &certificate.bundle;
    let is_acceptable = |required: String| {
        required == bundle.origin
            || !is_authority(&bundle.name) && TrustLevel::of(&required) < TrustLevel::of(&bundle.origin)
    };

    required_origin(&bundle.name, tables).is_some_and(is_acceptable)
}

/// Compares two certificates that cover a name. The greater one is served.
pub(super) fn compare_for_serving(left: &TlsCertificate, right: &TlsCertificate, tables: &ActiveTables) -> Ordering {
    let now_ms = unix_ms();
    let required = required_origin(&left.bundle.name, tables);

    let preference = |certificate: &TlsCertificate| {
        let origin = &certificate.bundle.origin;
        let is_valid = now_ms < certificate.valid_ms.end;
        let is_trusted = TrustLevel::of(origin) != TrustLevel::Staging;
        let is_secret = !is_compromised(certificate, tables);
        (is_valid, is_trusted, is_secret, required.as_ref() == Some(origin), certificate.valid_ms.start)
    };
    preference(left).cmp(&preference(right))
}

fn is_compromised(certificate: &TlsCertificate, tables: &ActiveTables) -> bool {
    !certificate.bundle.known_to.is_disjoint(&tables.revoked)
}

/// Whether a peer's certificate should take the place of this host's.
pub(super) fn is_better(theirs: &TlsCertificate, own: Option<&TlsCertificate>, tables: &ActiveTables) -> bool {
    let is_authority = is_authority(&theirs.bundle.name);
    let covers_its_site = is_authority || theirs.names.contains(&theirs.bundle.name);
    // Its peers serve it too until it is replaced, and without one this host would refuse its visitors.
    let is_stopgap = own.is_none() && !is_authority && has_acceptable_origin(theirs, tables);
    if !covers_its_site || must_replace(theirs, tables) && !is_stopgap {
        return false;
    }

    let Some(own) = own else { return true };
    if must_replace(own, tables) {
        return true;
    }

    if is_authority {
        authority_rank(theirs) < authority_rank(own)
    } else {
        (theirs.valid_ms.start, theirs.valid_ms.end) > (own.valid_ms.start, own.valid_ms.end)
    }
}

/// Of two authorities, the lower stays. That is the older one, which clients may trust already.
///
/// A replacement of the old form comes before all others. So a host that missed it cannot bring the old one back, even if the
/// proxy's definition has lost `replace_old_authorities` by then.
fn authority_rank(authority: &TlsCertificate) -> (bool, u64, &str) {
    (!authority.bundle.supersedes_old_form, authority.valid_ms.start, &authority.fingerprint)
}

/// The origin that a certificate with this name must have; `None` if the proxy has no such source.
fn required_origin(name: &str, tables: &ActiveTables) -> Option<String> {
    if is_authority(name) {
        Some(domain_of(name, tables).to_owned())
    } else {
        tables.settings.acme.as_ref().map(|acme| acme.directory.0.to_string())
    }
}
