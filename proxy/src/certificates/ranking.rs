//! Decides which proxy gets a certificate, and which of two certificates stays.
//!
//! The hosts are ranked by their hash with the name. The first orders, and each further one steps in later. A partition costs a duplicate,
//! and no lock can get stuck.

use std::time::Duration;

use overlay_control::api::ProxyRun;

use crate::digest;
use crate::tables::Tables;
use crate::tls::certificate::{AUTHORITY, Certificate};

/// The time that a running proxy gets to order, before the next one does.
const TURN: Duration = Duration::from_secs(120);
/// The time that a reachable host gets to start its proxy.
const START: Duration = Duration::from_secs(15);

/// How long this proxy leaves a needed certificate to the others.
pub(super) fn wait(name: &str, tables: &Tables) -> Duration {
    let rank = |host: &str| (digest::short(&[name, host]), host.to_owned());
    let before = tables.others().filter(|peer| rank(&peer.host.name) < rank(&tables.host));
    let wait = |state| match state {
        ProxyRun::Running => TURN,
        ProxyRun::Stopped => START,
        ProxyRun::Unreachable => Duration::ZERO,
    };
    before.map(|peer| wait(peer.host.state)).sum()
}

/// The origin that a certificate with this name must have; `None` if the proxy has no such source.
pub(super) fn origin(name: &str, tables: &Tables) -> Option<String> {
    if name == AUTHORITY {
        Some(tables.domain.clone())
    } else {
        tables.settings.acme.as_ref().map(|it| it.directory.0.to_string())
    }
}

/// Whether a certificate must be replaced now, because a revoked host may have its key or the proxy has another authority.
pub(super) fn is_spoilt(held: &Certificate, tables: &Tables) -> bool {
    !held.bundle.known_to.is_disjoint(&tables.revoked)
        || origin(&held.bundle.name, tables).as_ref() != Some(&held.bundle.origin)
}

/// Whether a peer's certificate should take the place of this proxy's. Clients trust an inner authority, so the older of two stays.
pub(super) fn is_better(theirs: &Certificate, own: Option<&Certificate>, tables: &Tables) -> bool {
    let is_authority = theirs.bundle.name == AUTHORITY;
    let beats = |own: &Certificate| match is_authority {
        true => (theirs.valid_ms.start, &theirs.fingerprint) < (own.valid_ms.start, &own.fingerprint),
        false => (theirs.valid_ms.start, theirs.valid_ms.end) > (own.valid_ms.start, own.valid_ms.end),
    };
    (is_authority || theirs.names.contains(&theirs.bundle.name))
        && !is_spoilt(theirs, tables)
        && own.is_none_or(|own| is_spoilt(own, tables) || beats(own))
}
