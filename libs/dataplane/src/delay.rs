//! Decides when to signal congestion to senders whose packets wait too long: controlled delay (CoDel, RFC 8289).
//!
//! A burst may fill a queue and drain again. Only a *standing* queue is signalled: one in which no packet waited less
//! than the target for a whole interval.

use std::time::{Duration, Instant};

/// The acceptable delay. RFC 8289, section 4.3, uses 5 ms for Internet links, but hosts of a cluster answer each other
/// in a tenth of a millisecond, and a peer's packets arrive at gigabits a second.
const TARGET: Duration = Duration::from_millis(1);
/// How long before a queue counts as standing, and how long senders have to react. Twenty times the target, like the
/// RFC's 100 ms.
const INTERVAL: Duration = Duration::from_millis(20);

/// A gap this long between packets means that the queue was empty, however long they waited: the processor was busy
/// elsewhere.
const EMPTY_GAP: Duration = Duration::from_millis(5);

/// Limits signals to one every 2.5 ms: the interval divided by the square root of this. The RFC has no limit, but the
/// queue may be full of datagrams from strangers who never slow down, and peers' packets would pay for that.
const MAX_SIGNALS: u32 = 64;

/// The delay of one queue.
#[derive(Clone, Debug, Default)]
pub struct QueueDelay {
    /// When the queue will count as standing, unless a packet waits less than the target before then.
    standing_at: Option<Instant>,
    /// When the next signal is due, while there is a standing queue.
    next_signal: Option<Instant>,
    /// When the last signal was sent, and how many were sent since the standing queue formed.
    last_signal: Option<Instant>,
    count: u32,
    /// `count` when the standing queue formed.
    initial_count: u32,
    /// When the last packet came out of the queue.
    last_dequeue: Option<Instant>,
}

impl QueueDelay {
    /// Whether a packet waited too long and there was a standing queue recently, which means overload. A long wait
    /// alone may only mean that a processor was busy.
    #[inline]
    #[must_use]
    pub fn is_overloaded(&self, waited: Duration, now: Instant) -> bool {
        waited >= TARGET && self.was_standing_recently(now)
    }

    fn was_standing_recently(&self, now: Instant) -> bool {
        self.last_signal.is_some_and(|last_signal| now.saturating_duration_since(last_signal) < 16 * INTERVAL)
    }

    /// Records how long a packet waited, and returns whether to signal congestion with this packet or the next large one: by an ECN
    /// mark, or by a drop if the sender does not support ECN (RFC 3168).
    #[inline]
    pub fn should_mark(&mut self, waited: Duration, now: Instant) -> bool {
        let was_empty = self
            .last_dequeue
            .replace(now)
            .is_none_or(|last_dequeue| now.saturating_duration_since(last_dequeue) > EMPTY_GAP);
        if waited < TARGET || was_empty {
            (self.standing_at, self.next_signal) = (None, None);
            return false;
        }
        self.handle_long_wait(now)
    }

    fn handle_long_wait(&mut self, now: Instant) -> bool {
        let standing_at = *self.standing_at.get_or_insert(now + INTERVAL);
        if now < standing_at {
            return false;
        }
        match self.next_signal {
            Some(next_signal) if now < next_signal => return false,
            Some(next_signal) => {
                self.count = (self.count + 1).min(MAX_SIGNALS);
                self.next_signal = Some(next_signal + self.signal_interval());
            }
            None => {
                // If there was a standing queue recently, resume at nearly the previous signal rate (section 5.4).
                let since = self.count - self.initial_count;
                self.count = if self.was_standing_recently(now) && since > 1 { since } else { 1 };
                self.initial_count = self.count;
                self.next_signal = Some(now + self.signal_interval());
            }
        }
        self.last_signal = Some(now);
        true
    }

    /// The time until the next signal. It shrinks with the square root of the count, to match how TCP's rate responds.
    fn signal_interval(&self) -> Duration {
        INTERVAL.div_f64(f64::from(self.count).sqrt())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_micros(100);

    /// Counts the signals over a number of steps in which packets wait for the given time.
    fn signals(delay: &mut QueueDelay, now: &mut Instant, waited: Duration, steps: u32) -> u32 {
        (0..steps)
            .filter(|_| {
                *now += STEP;
                delay.should_mark(waited, *now)
            })
            .count() as u32
    }

    #[test]
    fn burst_that_drains_within_an_interval_is_let_be() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        for _ in 0..100 {
            assert_eq!(signals(&mut delay, &mut now, 5 * TARGET, 199), 0);
            assert_eq!(signals(&mut delay, &mut now, TARGET / 2, 1), 0);
        }
    }

    #[test]
    fn few_packets_that_each_waited_are_no_queue() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        for _ in 0..1000 {
            now += 2 * EMPTY_GAP;
            assert!(!delay.should_mark(50 * TARGET, now) && !delay.is_overloaded(50 * TARGET, now));
        }
    }

    #[test]
    fn host_is_overloaded_once_its_queue_has_stood() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        signals(&mut delay, &mut now, 50 * TARGET, 100);
        assert!(!delay.is_overloaded(50 * TARGET, now));
        signals(&mut delay, &mut now, 50 * TARGET, 200);
        assert!(delay.is_overloaded(2 * TARGET, now) && !delay.is_overloaded(TARGET / 2, now));
        signals(&mut delay, &mut now, TARGET / 2, 1);
        assert!(delay.is_overloaded(2 * TARGET, now) && !delay.is_overloaded(2 * TARGET, now + 20 * INTERVAL));
    }

    #[test]
    fn senders_of_a_standing_queue_are_told_ever_more_often() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        let each: Vec<u32> = (0..4).map(|_| signals(&mut delay, &mut now, 2 * TARGET, 600)).collect();
        // Three intervals at a time; the sum after n intervals is about (n / 2)².
        assert!(each[0] >= 3 && each.is_sorted_by(|a, b| a < b), "{each:?}");
        assert_eq!(signals(&mut delay, &mut now, TARGET / 2, 2000), 0);
    }

    #[test]
    fn queue_that_nothing_shortens_costs_a_bounded_number_of_packets() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        signals(&mut delay, &mut now, 100 * TARGET, 600_000);
        let in_a_second = signals(&mut delay, &mut now, 100 * TARGET, 10_000);
        assert!((390..=410).contains(&in_a_second), "{in_a_second}");
    }

    #[test]
    fn queue_that_stands_again_soon_is_told_of_at_the_rate_it_had() {
        let (mut delay, mut now) = (QueueDelay::default(), Instant::now());
        signals(&mut delay, &mut now, 2 * TARGET, 10_000);
        let mut later = (delay.clone(), now + 100 * INTERVAL);
        signals(&mut delay, &mut now, TARGET / 2, 10);
        signals(&mut later.0, &mut later.1, TARGET / 2, 10);
        let soon = signals(&mut delay, &mut now, 2 * TARGET, 1000);
        let late = signals(&mut later.0, &mut later.1, 2 * TARGET, 1000);
        assert!(soon > 2 * late && late > 0, "{soon} {late}");
    }
}
