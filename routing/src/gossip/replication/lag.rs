//! The members that have offered definitions which this host could not get or accept.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::HostId;

use super::is_replicating;
use crate::definitions::DefinitionSigners;
use crate::gossip::transport::GossipTransport;

/// The pause before a failed pull is repeated. In a large cluster, the member's next offer may be many minutes away.
const RETRY: Duration = Duration::from_secs(20);

#[derive(Default)]
pub(super) struct LagTracker(BTreeMap<HostId, MemberLag>);

struct MemberLag {
    since: Instant,
    retry_at: Instant,
}

impl LagTracker {
    /// Returns the start of the oldest lag.
    pub(super) fn since(&self) -> Option<Instant> {
        self.0.values().map(|lag| lag.since).min()
    }

    pub(super) fn note_failure(&mut self, host: HostId, now: Instant) {
        let since = self.0.get(&host).map_or(now, |lag| lag.since);
        self.0.insert(host, MemberLag { since, retry_at: now + RETRY });
    }

    /// Notes that this host has all that a member offers.
    ///
    /// That also ends the lags behind members without the permission. Otherwise one forger could raise a problem on every host.
    pub(super) fn note_success(&mut self, host: HostId, signers: &DefinitionSigners) {
        self.0.retain(|other, _| *other != host && signers.contains(*other));
    }

    /// Forgets the members that are no longer reachable, and returns one whose pull is due again.
    pub(super) fn poll_retry(&mut self, transport: &GossipTransport, now: Instant) -> Option<HostId> {
        self.0.retain(|host, _| transport.peers.get(host).is_some_and(is_replicating));

        let (host, lag) =
            self.0.iter_mut().filter(|(_, lag)| lag.retry_at <= now).min_by_key(|(_, lag)| lag.retry_at)?;
        lag.retry_at = now + RETRY;
        Some(*host)
    }
}
