//! Networks behind a member: which ones may be granted, and how a grant changes the member's certificate.

use overlay_wire::Prefix;
use overlay_wire::gossip::Grant;
use overlay_wire::membership::certificate::MAX_GRANTS;
use overlay_wire::membership::{Certificate, GrantAction};

/// Why a grant cannot be added or removed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GrantRefusal {
    /// The prefix is a default route, or one of its usual halves.
    #[error("a default route would draw the traffic of every host to one member")]
    DefaultRoute,
    /// The prefix is loopback, link-local or multicast.
    #[error("loopback, link-local and multicast addresses are never routed")]
    Reserved,
    /// The prefix overlaps the pool or the addresses of services.
    #[error("it overlaps {0}, which the overlay uses itself")]
    Overlay(Prefix),
    /// Another member holds an overlapping grant of another size.
    #[error("it overlaps {prefix}, which is granted to {member}")]
    Held {
        /// That grant.
        prefix: Prefix,
        /// The name of the member that has it.
        member: String,
    },
    /// The prefix to remove is only part of a grant, or contains one.
    #[error("the member's grant is {0}, and a grant can only be removed as a whole")]
    Partly(Prefix),
    /// The certificate would be too large.
    #[error("the certificate is full: it holds at most {MAX_GRANTS} prefixes, including the member's subnets")]
    Full,
}

/// The ranges that a new grant must not overlap.
#[derive(Debug, Clone, Default)]
pub struct TakenRanges<'a> {
    /// The pool and the addresses of services.
    pub overlay: Vec<Prefix>,
    /// The certificates of all members.
    pub certificates: Vec<&'a Certificate>,
}

/// Returns a certificate's grants after a change. They are unchanged if the change is already active.
///
/// # Errors
/// When the prefix cannot be granted to this member, or cannot be taken from it.
pub fn grants_after(
    held: &Certificate,
    prefix: Prefix,
    action: GrantAction,
    taken: &TakenRanges<'_>,
) -> Result<Vec<Grant>, GrantRefusal> {
    check_network(prefix, action, &taken.overlay)?;

    let overlap = |grants: &[Grant]| grants.iter().map(Grant::prefix).find(|granted| granted.overlaps(&prefix));
    let mut grants = held.grants.clone();
    if action == GrantAction::End {
        grants.retain(|grant| grant.prefix() != prefix);
        return overlap(&grants).map_or(Ok(grants), |left| Err(GrantRefusal::Partly(left)));
    }

    if grants.iter().any(|grant| grant.permits(&prefix)) {
        return Ok(grants);
    }
    for other in taken.certificates.iter().filter(|other| other.identity != held.identity) {
        // The very same network may have several gateways.
        if let Some(prefix) = overlap(&other.grants).filter(|granted| *granted != prefix) {
            return Err(GrantRefusal::Held { prefix, member: other.name.clone() });
        }
    }
    // A wider grant replaces those inside it, which makes room in a full certificate.
    grants.retain(|grant| !prefix.covers(&grant.prefix()));
    grants.push(Grant::explicit(prefix));
    grants.sort_unstable();
    Certificate { grants: grants.clone(), ..held.clone() }.check().map_err(|_| GrantRefusal::Full)?;
    Ok(grants)
}

/// Refuses a prefix that cannot be a network behind any member.
pub(super) fn check_network(prefix: Prefix, action: GrantAction, overlay: &[Prefix]) -> Result<(), GrantRefusal> {
    if prefix.is_default_route() {
        return Err(GrantRefusal::DefaultRoute);
    }
    // This also keeps a member's own subnets from being taken away.
    if let Some(range) = overlay.iter().find(|range| range.overlaps(&prefix)) {
        return Err(GrantRefusal::Overlay(*range));
    }
    if action == GrantAction::Give && prefix.is_reserved() {
        return Err(GrantRefusal::Reserved);
    }
    Ok(())
}
