//! The two timers that are kept beside the library's: when an initiation is repeated, and when a keepalive is due (WireGuard
//! paper, sections 6.1 and 6.5).

use std::time::{Duration, Instant};

/// Waits before each early repeat of an initiation; afterwards the library repeats every [`REKEY_TIMEOUT`].
const RETRIES: [Duration; 4] =
    [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1), Duration::from_secs(2)];
/// The protocol's wait for an answer to an initiation (`RekeyTimeout`).
const REKEY_TIMEOUT: Duration = Duration::from_secs(5);
/// Received data is acknowledged by a keepalive when nothing was sent for this long (`KeepaliveTimeout`).
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// How soon an unanswered initiation is repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RetryPace {
    /// After 250 ms at first. Safe between members, which keep every session they have answered with.
    #[default]
    Quick,
    /// After five seconds, or sooner if the peer sent a cookie. Linux and wireguard-go discard an unconfirmed session when the next
    /// initiation arrives, so a repeat that overlaps the answer would lose the first packets.
    Protocol,
}

impl RetryPace {
    /// How long a packet waits for a session: long enough for a repeat and its answer.
    #[must_use]
    pub(crate) fn pending_timeout(self) -> Duration {
        match self {
            Self::Quick => Duration::from_secs(1),
            Self::Protocol => 2 * REKEY_TIMEOUT,
        }
    }
}

/// An initiation that has not been answered.
#[derive(Debug, Clone, Copy)]
pub(super) struct PendingInitiation {
    /// When it was sent.
    pub(super) at: Instant,
    /// Early repeats so far.
    pub(super) repeats: usize,
    /// Its sender index, by which a cookie reply refers to it.
    index: Option<u32>,
    /// The peer replied with a cookie, so no answer is on its way.
    is_refused: bool,
}

/// The next step of an [`PendingInitiation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RetryStep {
    Nothing,
    /// An early repeat.
    Repeat,
    /// No more early repeats: the library takes over.
    End,
}

impl PendingInitiation {
    pub(super) fn new(initiation: &[u8], repeats: usize, now: Instant) -> Self {
        Self { at: now, repeats, index: super::sender_index(initiation), is_refused: false }
    }

    /// Notes an authentic cookie reply with this receiver index.
    pub(super) fn handle_cookie(&mut self, index: Option<u32>) {
        self.is_refused |= index == self.index;
    }

    pub(super) fn due(&self, pace: RetryPace, now: Instant) -> RetryStep {
        let waited = now.saturating_duration_since(self.at);
        match RETRIES.get(self.repeats).filter(|_| pace == RetryPace::Quick || self.is_refused) {
            Some(wait) if waited >= *wait => RetryStep::Repeat,
            None if pace == RetryPace::Quick || waited >= REKEY_TIMEOUT => RetryStep::End,
            _ => RetryStep::Nothing,
        }
    }
}

/// Whether the peer has sent data since we last sent anything.
///
/// The library has this timer too, but dates packets by its last tick. A packet and a quick answer to it get the same time, the
/// library concludes that we sent last, and the peer starts a new handshake for lack of a keepalive. Here the order of the calls
/// decides, and the packet path reads no clock.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KeepaliveTimer {
    /// It has not.
    Nothing,
    /// It has, after the last tick.
    New,
    /// It has, just before the tick at this time.
    Since(Instant),
}

impl KeepaliveTimer {
    #[inline]
    pub(super) fn handle_data(&mut self) {
        if matches!(self, Self::Nothing) {
            *self = Self::New;
        }
    }

    /// Whether a keepalive is due.
    pub(super) fn tick(&mut self, now: Instant) -> bool {
        if *self == Self::New {
            *self = Self::Since(now);
        }
        matches!(*self, Self::Since(at) if now.saturating_duration_since(at) >= KEEPALIVE_TIMEOUT)
    }
}
