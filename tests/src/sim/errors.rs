//! Errors of simulated hosts (S7): whatever the daemon would log at the level ERROR fails the run, unless it is expected by name.
//!
//! The pure crates do not log. They report events, and the daemon turns some of these into errors; the names here are those of its
//! event log.

use overlay_routing::gossip::GossipEvent;

/// A member signed two different records with one version.
pub(crate) const EQUIVOCATION: &str = "equivocation";
/// Two machines use one identity.
pub(crate) const IDENTITY_CLONED: &str = "identity-cloned";
/// An authority revoked the host itself.
pub(crate) const REVOKED: &str = "revoked";
/// The host's clock must be wrong.
pub(crate) const CLOCK: &str = "clock";
/// A member's WireGuard key is a low-order point. The daemon logs this one without a name.
pub(crate) const LOW_ORDER_KEY: &str = "low-order-key";

/// The name of the error that the daemon logs for an event, if it logs one.
pub(crate) fn error_name(event: &GossipEvent) -> Option<&'static str> {
    match event {
        GossipEvent::Equivocation { .. } => Some(EQUIVOCATION),
        GossipEvent::OwnIdentityElsewhere { .. } | GossipEvent::IdentityInUseTwice { .. } => Some(IDENTITY_CLONED),
        GossipEvent::OwnIdentityRevoked => Some(REVOKED),
        GossipEvent::ClockSuspected { suspected: true } => Some(CLOCK),
        _ => None,
    }
}
