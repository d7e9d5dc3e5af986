//! What has to be rebuilt after events of gossip, and when.
//!
//! One small datagram of a member can ask for a rebuild that costs work for every member. Rebuilds run at once until they have used
//! up a reserve; after that they take at most a fifth of the director's time, and each covers all changes since the last.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_routing::gossip::GossipEvent;
use overlay_wire::HostId;
use overlay_wire::gossip::RecordKind;

/// A rebuild is charged this many times its duration.
const CHARGE_FACTOR: u32 = 5;
/// The least and the most that one is charged; the most keeps a pause of the machine from delaying changes.
const CHARGE: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// How much may be charged before rebuilds have to wait.
const RESERVE: Duration = Duration::from_secs(2);

/// What is out of date.
#[derive(Debug, Default)]
pub(super) struct Outdated {
    /// The packet path's snapshot.
    pub(super) snapshot: bool,
    /// The gates of network policies. They are swapped on their own, unless the whole snapshot is rebuilt.
    pub(super) gates: bool,
    /// The zone of names.
    pub(super) zone: bool,
    /// Where members have moved.
    pub(super) moved: BTreeMap<HostId, SocketAddr>,
}

/// What is out of date, and the budget for rebuilding it.
#[derive(Debug, Default)]
pub(crate) struct Stale {
    pub(super) outdated: Outdated,
    /// When the reserve will be full again.
    paid_off: Option<Instant>,
}

impl Stale {
    /// Notes what an event has outdated.
    pub(super) fn note(&mut self, event: &GossipEvent) {
        self.outdated.snapshot |= matters(event);
        self.outdated.zone |= super::names::concerns(event);
        if let GossipEvent::EndpointChanged { host, endpoint } = event {
            self.outdated.moved.insert(*host, *endpoint);
        }
    }

    /// When the next rebuild may run; `None` while everything is up to date.
    pub(super) fn due(&self, now: Instant) -> Option<Instant> {
        let debt = self.paid_off.map_or(Duration::ZERO, |at| at.saturating_duration_since(now));
        (self.outdated.snapshot || self.outdated.gates || self.outdated.zone)
            .then(|| now + debt.saturating_sub(RESERVE))
    }

    /// Charges a rebuild that began at `now`.
    pub(super) fn charge(&mut self, now: Instant, took: Duration) {
        let charge = (took * CHARGE_FACTOR).clamp(CHARGE.0, CHARGE.1);
        self.paid_off = Some(self.paid_off.map_or(now, |at| at.max(now)) + charge);
    }
}

/// Whether what is built from gossip may be another after an event.
fn matters(event: &GossipEvent) -> bool {
    match event {
        // What follows from records of other kinds has events of its own, and those come only where it changed.
        GossipEvent::RecordChanged { key } => {
            matches!(key.kind, RecordKind::HOST | RecordKind::CERTIFICATE | RecordKind::REISSUED)
        }
        GossipEvent::MemberUp { .. }
        | GossipEvent::MemberDegraded { .. }
        | GossipEvent::MemberDown { .. }
        | GossipEvent::KeysChanged { .. }
        | GossipEvent::EndpointChanged { .. }
        | GossipEvent::OwnAddressChanged { .. }
        | GossipEvent::SourceValidated { .. }
        | GossipEvent::PlainStatusChanged { .. }
        | GossipEvent::PlainStatusHeard { .. }
        | GossipEvent::RoutesChanged
        | GossipEvent::NetworksChanged
        | GossipEvent::LabelsChanged
        | GossipEvent::RouteRefused(_)
        | GossipEvent::VerdictsReceived { .. }
        | GossipEvent::MemberAdded { .. }
        | GossipEvent::MemberRevoked { .. }
        | GossipEvent::StandingChanged { .. }
        | GossipEvent::TrustChanged => true,
        GossipEvent::Equivocation { .. }
        | GossipEvent::LabelsRefused { .. }
        | GossipEvent::SharingChanged(_)
        | GossipEvent::PodsChanged
        | GossipEvent::OwnIdentityElsewhere { .. }
        | GossipEvent::IdentityInUseTwice { .. }
        | GossipEvent::CheckAnswered { .. }
        | GossipEvent::ClockAsked { .. }
        | GossipEvent::ClockAnswered { .. }
        | GossipEvent::TraceAsked { .. }
        | GossipEvent::TraceAnswered { .. }
        | GossipEvent::ReflexiveAddress { .. }
        | GossipEvent::OwnIdentityRevoked
        | GossipEvent::JoinReceived { .. }
        | GossipEvent::CertificateRequested { .. }
        | GossipEvent::RegrantRequested { .. }
        | GossipEvent::CertificateRenewed { .. }
        | GossipEvent::PolicyChanged(_)
        | GossipEvent::ClockSuspected { .. } => false,
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::gossip::RecordKey;

    use super::*;

    #[test]
    fn record_has_everything_built_anew_only_where_no_other_event_tells_of_it() {
        let key = |kind| RecordKey { owner: HostId([1; 16]), kind, shard: 0 };
        let is_built = |kind| matters(&GossipEvent::RecordChanged { key: key(kind) });
        assert!(is_built(RecordKind::HOST) && is_built(RecordKind::CERTIFICATE));
        assert!(!is_built(RecordKind::IDENTITIES) && !is_built(RecordKind::POLICY_STATUS));
        assert!(matters(&GossipEvent::LabelsChanged));
    }

    #[test]
    fn member_that_moves_all_the_time_takes_a_fifth_of_the_time_at_most() {
        let (mut stale, start, took) = (Stale::default(), Instant::now(), Duration::from_millis(20));
        let (host, mut rebuilds) = (HostId([1; 16]), Vec::new());
        assert_eq!(stale.due(start), None);
        for step in 0..60_000u16 {
            let now = start + Duration::from_millis(step.into());
            stale.note(&GossipEvent::EndpointChanged { host, endpoint: ([192, 0, 2, 1], step).into() });
            if stale.due(now) == Some(now) {
                assert_eq!(std::mem::take(&mut stale.outdated).moved[&host].port(), step);
                stale.charge(now, took);
                rebuilds.push(step);
            }
        }
        assert_eq!(rebuilds[..3], [0, 1, 2], "the first changes count at once");
        assert!((600..=621).contains(&rebuilds.len()), "{}", rebuilds.len());
    }
}
