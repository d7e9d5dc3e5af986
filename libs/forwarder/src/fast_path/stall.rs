//! Finds flows that only the fast path fails to carry. Probes go through the daemon, so they would not notice such a fault.

use std::time::{Duration, Instant};

/// How long one direction may send while the other stays silent.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// When each direction of a flow has last moved.
#[derive(Clone, Copy, Debug)]
pub(super) struct StallDetector {
    packets: [u64; 2],
    moved_at: [Instant; 2],
    /// For each direction, since when it has kept sending without an answer.
    unanswered_since: [Option<Instant>; 2],
}

impl StallDetector {
    pub(super) fn new(now: Instant) -> Self {
        Self { packets: [0; 2], moved_at: [now; 2], unanswered_since: [None; 2] }
    }

    /// Takes the flow's packet counts. Returns whether one direction has been sending for too long without an answer.
    pub(super) fn handle_counts(&mut self, packets: [u64; 2], now: Instant) -> bool {
        let moved = [0, 1].map(|side| packets[side] != self.packets[side]);
        self.packets = packets;
        let mut is_unanswered = false;
        for side in 0..2 {
            let has_paused = now.saturating_duration_since(self.moved_at[side]) >= ANSWER_TIMEOUT;
            let since = &mut self.unanswered_since[side];
            if moved[1 - side] || has_paused {
                *since = None;
            }
            if moved[side] {
                self.moved_at[side] = now;
                if !moved[1 - side] {
                    is_unanswered |= now.saturating_duration_since(*since.get_or_insert(now)) >= ANSWER_TIMEOUT;
                }
            }
        }
        is_unanswered
    }

    /// How long neither direction has moved.
    pub(super) fn idle(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.moved_at[0].max(self.moved_at[1]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// When the flow is given up, in milliseconds, if packets pass at these moments.
    fn given_up(sent: &[u64], heard: &[u64]) -> Option<u64> {
        let start = Instant::now();
        let mut stall = StallDetector::new(start);
        (0..20_000).step_by(250).find(|ms| {
            let counts = [sent, heard].map(|moments| moments.iter().filter(|at| *at <= ms).count() as u64);
            stall.handle_counts(counts, start + Duration::from_millis(*ms))
        })
    }

    #[test]
    fn retransmissions_without_an_answer_end_the_flow() {
        assert_eq!(given_up(&[0, 1000, 1200, 1600, 2400, 4000], &[0]), Some(4000));
        assert_eq!(given_up(&[0], &[0, 1000, 1200, 1600, 2400, 4000]), Some(4000));
    }

    #[test]
    fn late_answers_and_a_last_acknowledgement_do_not() {
        assert_eq!(given_up(&[0, 1000, 2000, 3000, 4000], &[0, 1500, 2500, 3500]), None);
        assert_eq!(given_up(&[0, 300, 9000], &[0, 9300]), None);
    }
}
