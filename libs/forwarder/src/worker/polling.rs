//! Busy polling: decides whether a worker looks for the next packet before it sleeps, which saves the time that waking it takes.
//!
//! It does so only after several short waits in a row, so rare packets cost nothing, and not during bulk transfers, which gain nothing.
//! Between two looks it yields its processor. If another program then keeps that for long, the worker would have been quicker asleep,
//! and does not poll for a while.

use std::time::{Duration, Instant};

use super::load::BULK_SEGMENTS;

/// The short waits in a row after which polling begins. A probe and its answer cause fewer.
const MIN_SHORT_WAITS: u8 = 8;
/// A look that comes this much too late shows that the processor is in demand.
const PREEMPTED_AFTER: Duration = Duration::from_millis(1);
/// The pause that follows, as a multiple of the time lost, and at most.
const PAUSE_FACTOR: u32 = 50;
const MAX_PAUSE: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(super) struct BusyPoller {
    /// The longest poll; zero for none.
    pub(super) limit: Duration,
    short_waits: u8,
    paused_until: Option<Instant>,
}

impl BusyPoller {
    /// Whether a wait that begins now starts with a poll.
    pub(super) fn is_worthwhile(&self, now: Instant) -> bool {
        self.short_waits >= MIN_SHORT_WAITS && self.paused_until.is_none_or(|until| now >= until)
    }

    /// Notes a packet or super-packet.
    #[inline]
    pub(super) fn handle_packet(&mut self, segments: u32) {
        if segments >= BULK_SEGMENTS {
            self.short_waits = 0;
        }
    }

    /// Notes how long a poll took that began at `began`.
    pub(super) fn handle_poll(&mut self, took: Duration, began: Instant) {
        if took >= self.limit {
            self.short_waits = 0;
        }
        if took > self.limit + PREEMPTED_AFTER {
            self.paused_until = Some(began + MAX_PAUSE.min(took * PAUSE_FACTOR));
        }
    }

    /// Notes how long a whole wait took. A sleeping worker wakes late, so twice the limit still counts as short.
    pub(super) fn handle_wait(&mut self, took: Duration) {
        self.short_waits = if took < 2 * self.limit { self.short_waits.saturating_add(1) } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_streak_of_short_waits_on_a_free_processor_leads_to_polling() {
        let (now, short) = (Instant::now(), Duration::from_micros(50));
        let after = |limit, waits: u8| {
            let mut polling = BusyPoller { limit, ..BusyPoller::default() };
            (0..waits).for_each(|_| polling.handle_wait(short));
            polling
        };
        assert!(
            !after(short, MIN_SHORT_WAITS - 1).is_worthwhile(now) && !after(Duration::ZERO, 100).is_worthwhile(now)
        );
        let polls_after = |event: fn(&mut BusyPoller, Instant)| {
            let mut polling = after(2 * short, MIN_SHORT_WAITS);
            event(&mut polling, now);
            polling.is_worthwhile(now)
        };
        assert!(polls_after(|it, now| it.handle_poll(it.limit / 2, now)) && polls_after(|it, _| it.handle_packet(2)));
        assert!(!polls_after(|it, now| it.handle_poll(it.limit, now)), "a poll in vain");
        assert!(!polls_after(|it, _| it.handle_wait(3 * it.limit)) && !polls_after(|it, _| it.handle_packet(45)));
        let mut displaced = after(short, MIN_SHORT_WAITS);
        displaced.handle_poll(2 * PREEMPTED_AFTER, now);
        (0..MIN_SHORT_WAITS).for_each(|_| displaced.handle_wait(short));
        assert!(!displaced.is_worthwhile(now + PREEMPTED_AFTER) && displaced.is_worthwhile(now + MAX_PAUSE));
    }
}
