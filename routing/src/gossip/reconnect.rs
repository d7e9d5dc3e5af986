//! Recovery from a partition: when one member comes back, others that were declared down may be back too.
//!
//! Unresponsive members are retried at most every five seconds, because most of them stay away for a long time. When a
//! partition ends, hundreds return at once, and with packet loss it would take several retry rounds to reach them all.
//! So each member that returns triggers an immediate retry of a few others, and each of those that returns does the
//! same. After a partition, recovery spreads like a rumour, while a single returning host costs only a handful of
//! probes.

use std::time::{Duration, Instant};

use overlay_wire::HostId;
use rand_core::Rng as _;

use super::transport::GossipTransport;
use super::view::{DownReason, MemberState};

/// How many other members are retried for each one that comes back.
const RETRY_FANOUT: usize = 4;
/// The interval after that retry. As usual, it doubles with each attempt.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
/// The period over which those retries are spread, to avoid a burst.
const SPREAD: Duration = Duration::from_millis(100);
/// A member is retried early at most once in this period, and its retry intervals stay short for this long.
pub(super) const GAP: Duration = Duration::from_secs(15);
/// The longest of these intervals. It allows nine attempts, so at 10 % loss hardly any of a million pairs loses them
/// all.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(2);

/// Goes through the members that are down, a few at a time.
pub(super) struct Reconnector {
    /// The member that was tried last because another came back.
    last_retried: Option<HostId>,
}

impl Reconnector {
    pub(super) fn new(own: HostId) -> Self {
        Self { last_retried: Some(own) }
    }

    /// Retries a few other members that are down, now that one is back.
    pub(super) fn retry_others(&mut self, transport: &mut GossipTransport, now: Instant) {
        let is_due = |at: Option<Instant>| at.is_none_or(|at| now.saturating_duration_since(at) >= GAP);
        let others: Vec<HostId> = transport
            .peers
            .after(self.last_retried)
            .filter(|peer| peer.state == MemberState::Down && peer.down_reason == Some(DownReason::NoAnswer))
            .filter(|peer| {
                peer.contact.next.is_some_and(|next| next > now + SPREAD) && is_due(peer.contact.retried_early_at)
            })
            .map(|peer| peer.host)
            .take(RETRY_FANOUT)
            .collect();
        self.last_retried = others.last().copied().or(self.last_retried);
        for host in others {
            let delay = SPREAD * (transport.rng.next_u32() % 1000) / 1000;
            let Some(peer) = transport.peers.get_mut(&host) else { continue };
            peer.contact.retried_early_at = Some(now);
            peer.contact.pause = FIRST_PAUSE;
            peer.contact.next = Some(now + delay);
        }
    }
}
