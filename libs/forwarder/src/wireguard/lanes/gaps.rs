//! Tracks the counters of a main session that have not been opened yet.
//!
//! Lanes without a session of their own share the main session's replay window. If one worker ran far ahead, the datagrams that wait
//! in another worker's socket would become too old. This tells a worker when it has to let the others catch up.

/// The replay window of `boringtun`.
const WINDOW: u64 = 1024;
/// After the others have caught up, counters this far behind are given up as lost. Newer ones may still be with the sender.
const LOST_BEHIND: u64 = 896;

#[derive(Default)]
pub(crate) struct CounterGaps {
    /// All counters below it are opened or given up.
    first_missing: u64,
    /// A ring with a bit for each opened counter from `first_missing` on.
    opened: [u64; WINDOW as usize / 64],
}

impl CounterGaps {
    /// Whether opening this counter would push a missing one out of the window.
    #[inline]
    pub(crate) fn would_overrun(&self, counter: u64) -> bool {
        counter.saturating_sub(self.first_missing) >= WINDOW
    }

    /// Notes the counter of an authentic datagram.
    #[inline]
    pub(crate) fn handle_opened(&mut self, counter: u64) {
        if counter < self.first_missing {
            return;
        }
        if self.would_overrun(counter) {
            self.give_up_below(counter - LOST_BEHIND);
        }

        let (word, bit) = position(counter);
        self.opened[word] |= bit;
        while self.take(self.first_missing) {
            self.first_missing += 1;
        }
    }

    #[cold]
    fn give_up_below(&mut self, end: u64) {
        for counter in (self.first_missing..end).take(WINDOW as usize) {
            self.take(counter);
        }
        self.first_missing = end;
    }

    /// Clears a counter's bit, and returns whether it was set.
    #[inline]
    fn take(&mut self, counter: u64) -> bool {
        let (word, bit) = position(counter);
        let was_set = self.opened[word] & bit != 0;
        self.opened[word] &= !bit;
        was_set
    }
}

#[inline]
fn position(counter: u64) -> (usize, u64) {
    ((counter % WINDOW / 64) as usize, 1 << (counter % 64))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The counters at which a worker would wait.
    fn waits(counters: impl Iterator<Item = u64>) -> Vec<u64> {
        let mut gaps = CounterGaps::default();
        let mut waits = Vec::new();
        for counter in counters {
            if gaps.would_overrun(counter) {
                waits.push(counter);
            }
            gaps.handle_opened(counter);
        }
        waits
    }

    #[test]
    fn reordering_within_the_window_needs_no_wait() {
        let reversed_blocks = (0..5).flat_map(|block| (block * WINDOW..(block + 1) * WINDOW).rev());
        assert!(waits(reversed_blocks).is_empty());
    }

    #[test]
    fn missing_counter_is_waited_for_once_at_the_edge_of_the_window() {
        assert_eq!(waits((0..5000).filter(|counter| *counter != 7)), [7 + WINDOW]);
    }

    #[test]
    fn huge_jump_leaves_no_stale_bits() {
        let far = 1 << 60;
        let behind = (far - LOST_BEHIND..far + 2000).filter(|counter| *counter != far + 5);
        assert_eq!(waits([5, far].into_iter().chain(behind)), [far, far + 5 + WINDOW]);
    }
}
