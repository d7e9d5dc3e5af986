//! This host's box key, its age, and the second key that exists while it is replaced.
//!
//! The box key is the X25519 key in a host's HOST record, from which the keys of its gossip channels derive.

use std::time::{Duration, Instant};

use x25519_dalek::{PublicKey, StaticSecret};

use super::saved::before;

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
/// The time for which a former box key is accepted.
pub(super) const OVERLAP: Duration = Duration::from_secs(20);
/// The longest life of a key, unless its replacement has to wait.
const MAX_LIFETIME: Duration = HOUR.saturating_mul(24);
/// Each key lives up to this much shorter, so that hosts which started together replace theirs at different times.
const LIFETIME_JITTER: Duration = HOUR.saturating_mul(4);
/// The time within which a key of unknown age is replaced.
const UNKNOWN_AGE_JITTER: Duration = HOUR;
/// The age from which a replacement no longer waits for a moment that costs no packet.
const OVERDUE_AGE: Duration = HOUR.saturating_mul(7 * 24);
/// The time after each step of a take-over in which no replacement begins. It covers the timeouts and the probation.
const TAKE_OVER_HOLD: Duration = MINUTE.saturating_mul(2);

/// A box key with its secret, which is wiped when it is dropped.
pub(super) struct BoxKey {
    pub(super) secret: StaticSecret,
    pub(super) public: [u8; 32],
}

impl BoxKey {
    pub(super) fn new(secret: StaticSecret) -> Self {
        Self { public: PublicKey::from(&secret).to_bytes(), secret }
    }

    /// A part of `span` that the key decides, so that a successor arrives at the same.
    fn jitter(&self, span: Duration) -> Duration {
        span * u32::from(u16::from_le_bytes([self.public[0], self.public[1]])) / (1 << 16)
    }

    fn lifetime(&self) -> Duration {
        MAX_LIFETIME - self.jitter(LIFETIME_JITTER)
    }
}

/// The stage of a replacement.
pub(super) enum ReplacementStage {
    Steady,
    /// The next key is accepted, but not published yet.
    Preparing {
        next: BoxKey,
        until: Instant,
    },
    /// The current key is new, and members may still use the former one.
    Overlap {
        former: BoxKey,
        until: Instant,
    },
}

pub(super) struct BoxKeys {
    /// The key in this host's HOST record.
    pub(super) current: BoxKey,
    pub(super) stage: ReplacementStage,
    created_at: Instant,
    /// The same by the wall clock, in Unix milliseconds, which goes on while a machine is suspended.
    created_ms: Option<u64>,
    age_by_wall_clock: Duration,
    held_until: Instant,
}

impl BoxKeys {
    pub(super) fn new(secret: StaticSecret, now: Instant) -> Self {
        Self {
            current: BoxKey::new(secret),
            stage: ReplacementStage::Steady,
            created_at: now,
            created_ms: None,
            age_by_wall_clock: Duration::ZERO,
            held_until: now,
        }
    }

    /// Takes over the age of a predecessor's key.
    pub(super) fn inherit_age(&mut self, age: Option<Duration>, now: Instant) {
        let nearly_spent = self.current.lifetime() - self.current.jitter(UNKNOWN_AGE_JITTER);
        self.created_at = before(now, age.unwrap_or(nearly_spent));
        self.hold(now);
    }

    pub(super) fn set_wall_clock(&mut self, now_ms: u64, now: Instant) {
        let age_ms = self.age(now).as_millis() as u64;
        let created_ms = *self.created_ms.get_or_insert(now_ms.saturating_sub(age_ms));
        self.age_by_wall_clock = Duration::from_millis(now_ms.saturating_sub(created_ms));
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.created_at).max(self.age_by_wall_clock)
    }

    /// Keeps a replacement from beginning during a take-over.
    pub(super) fn hold(&mut self, now: Instant) {
        self.held_until = now + TAKE_OVER_HOLD;
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        now >= self.held_until && self.age(now) >= self.current.lifetime()
    }

    pub(super) fn is_overdue(&self, now: Instant) -> bool {
        self.age(now) >= OVERDUE_AGE
    }

    pub(super) fn is_replacing(&self) -> bool {
        !matches!(self.stage, ReplacementStage::Steady)
    }

    /// Makes the prepared key the current one, and keeps the former one until `until`.
    pub(super) fn begin_overlap(&mut self, until: Instant, now: Instant) {
        let ReplacementStage::Preparing { next, .. } = &mut self.stage else { return };
        // The secret is copied and the stage then dropped where it is, because a move would leave its bytes behind.
        std::mem::swap(&mut self.current, next);
        let former = BoxKey { secret: next.secret.clone(), public: next.public };
        self.stage = ReplacementStage::Overlap { former, until };
        self.created_at = now;
        self.created_ms = None;
        self.age_by_wall_clock = Duration::ZERO;
    }

    /// The key with this public half, if its secret still exists.
    pub(super) fn find(&self, public: &[u8; 32]) -> Option<&BoxKey> {
        let other = match &self.stage {
            ReplacementStage::Steady => None,
            ReplacementStage::Preparing { next: key, .. } | ReplacementStage::Overlap { former: key, .. } => Some(key),
        };
        std::iter::once(&self.current).chain(other).find(|key| key.public == *public)
    }
}
