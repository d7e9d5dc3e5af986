//! One member's outstanding path probes, avoided address and path timers.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// The minimum and maximum time for which an address is avoided after packets to it were lost.
const AVOID_TIME: (Duration, Duration) = (Duration::from_secs(300), Duration::from_secs(24 * 3600));

/// The state of path selection for one member.
#[derive(Debug, Default)]
pub(super) struct PathSelection {
    /// Path probes whose answers are awaited, at most one per address.
    pub(super) probes: Vec<PendingPathProbe>,
    /// The preferred address, if we left it because it lost packets while another did not.
    pub(super) avoided: Option<AvoidedAddress>,
    /// When the preferred address is next probed, and the interval after that.
    pub(super) next_return: Option<Instant>,
    pub(super) return_pause: Duration,
    /// Answers from the preferred address in a row.
    pub(super) consecutive_answers: u32,
    /// When we next try to leave the current path while it loses packets, and the interval after that.
    pub(super) next_failover: Option<Instant>,
    pub(super) failover_pause: Duration,
    /// When the address in use last changed.
    pub(super) moved_at: Option<Instant>,
    /// When first contact was made, at whichever address answered first.
    pub(super) first_contact_at: Option<Instant>,
    /// Its address on a private link that this host shares, for as long as that answers.
    pub(super) shared_link_address: Option<SocketAddr>,
    /// When such an address is next probed.
    pub(super) next_shared_link_probe: Option<Instant>,
}

impl PathSelection {
    /// Notes that first contact was made.
    pub(super) fn note_first_contact(&mut self, now: Instant) {
        (self.first_contact_at, self.next_return, self.next_shared_link_probe) = (Some(now), None, None);
    }

    /// Avoids an address that loses packets, for twice as long as before if the last return to it failed.
    pub(super) fn avoid(&mut self, address: SocketAddr, now: Instant) {
        // An address gets a clean record once it has carried packets for as long as it was avoided.
        let before = self.avoided.filter(|avoided| avoided.address == address && now < avoided.until + avoided.time);
        let time = match before {
            // The same failure has continued or recurred.
            Some(avoided) if now < avoided.until => avoided.time,
            Some(avoided) => (avoided.time * 2).min(AVOID_TIME.1),
            None => AVOID_TIME.0,
        };
        self.avoided = Some(AvoidedAddress { address, until: now + time, time });
    }
}

/// An address that is being avoided.
#[derive(Debug, Clone, Copy)]
pub(super) struct AvoidedAddress {
    pub(super) address: SocketAddr,
    pub(super) until: Instant,
    /// How long it is avoided this time.
    time: Duration,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct PendingPathProbe {
    pub(super) nonce: u64,
    pub(super) to: SocketAddr,
    pub(super) sent: Instant,
    pub(super) purpose: ProbePurpose,
}

/// The action to take when a path probe is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ProbePurpose {
    /// Switch to this address, because the current one loses packets.
    Failover,
    /// Switch to the preferred address, because the current one was chosen only for answering first.
    FirstReturn,
    /// This is one of several answers needed before switching to the address.
    Return,
    /// Prefer this address from now on, because it is on a shared link.
    SharedLink,
}
