//! Tracks which sources get more than their share of one queue.
//!
//! A queue cannot schedule round robin if its packets are indistinguishable until they are decrypted. Instead, its
//! output is counted by source. While packets wait too long, a source that has had an even share of the current
//! interval must leave the rest to the others, as in approximate fair dropping (Pan, Breslau, Prabhakar and Shenker,
//! 2003).

use std::time::{Duration, Instant};

use super::{PER_PACKET, QueueKey, SOURCES};

/// The interval over which shares are counted: a few hundred packets or super-packets at full load.
const INTERVAL: Duration = Duration::from_millis(10);
/// The factor by which a source below an even share may grow from one interval to the next.
const GROWTH: u64 = 8;

/// The usage of each source in the current interval.
#[derive(Debug)]
pub struct EvenShares {
    interval_end: Option<Instant>,
    /// The cost of each source's packets, counted as in [`FairQueue`](super::FairQueue).
    usage: Box<[u64; SOURCES]>,
    /// A moving average of `usage`, because TCP streams come in bursts.
    average: Box<[u64; SOURCES]>,
    /// The mean usage per sender in the last interval.
    mean_usage: u64,
    /// One source's current allowance: an even share, plus what light senders leave unused.
    allowance: u64,
}

impl Default for EvenShares {
    fn default() -> Self {
        Self {
            interval_end: None,
            usage: Box::new([0; SOURCES]),
            average: Box::new([0; SOURCES]),
            mean_usage: u64::MAX,
            allowance: u64::MAX,
        }
    }
}

impl EvenShares {
    /// Whether a packet's source has used up its share while others were sending too.
    #[inline]
    #[must_use]
    pub fn is_used_up(&self, key: QueueKey, now: Instant) -> bool {
        self.usage[usize::from(key.source)] > self.allowance
            && self.interval_end.is_some_and(|interval_end| now < interval_end)
    }

    /// Whether the source of a packet gets less than its share: others are to slow down first.
    #[inline]
    #[must_use]
    pub fn is_modest(&self, key: QueueKey) -> bool {
        self.mean_usage != u64::MAX && self.average[usize::from(key.source)] < self.mean_usage
    }

    /// Counts a packet or super-packet of this size that passed.
    #[inline]
    pub fn pass(&mut self, key: QueueKey, bytes: usize, now: Instant) {
        if self.interval_end.is_none_or(|interval_end| now >= interval_end) {
            self.begin_interval(now);
        }
        self.usage[usize::from(key.source)] += u64::from(PER_PACKET) + bytes as u64;
    }

    fn begin_interval(&mut self, now: Instant) {
        let (sources, all) =
            self.usage.iter().filter(|usage| **usage > 0).fold((0, 0), |(count, all), usage| (count + 1, all + usage));
        // There is no limit for a lone source, or for any source after a pause.
        let is_recent = self.interval_end.is_some_and(|interval_end| now < interval_end + INTERVAL);
        (self.mean_usage, self.allowance) = (u64::MAX, u64::MAX);
        if sources > 1 && is_recent {
            self.mean_usage = all / sources;
            let light_usage = self.usage.iter().filter(|usage| **usage > 0 && **usage * GROWTH < self.mean_usage);
            let (light_count, reserved) =
                light_usage.fold((0, 0), |(count, reserved), usage| (count + 1, reserved + usage * GROWTH));
            // At least one source is not that far below the mean.
            self.allowance = (all - reserved) / (sources - light_count).max(1);
        }
        for (average, usage) in self.average.iter_mut().zip(self.usage.iter_mut()) {
            *average = (*average * 7 + std::mem::take(usage)) / 8;
        }
        self.interval_end = Some(now + INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOUD: QueueKey = QueueKey { source: 1, flow: 0 };
    const QUIET: QueueKey = QueueKey { source: 2, flow: 0 };
    const STEP: Duration = Duration::from_micros(50);

    /// Offers `loud` and `quiet` packets in each step, of which one passes. Returns how many of each passed.
    fn offer(shares: &mut EvenShares, now: &mut Instant, loud: usize, quiet: usize, steps: usize) -> [usize; 2] {
        let (mut passed, mut at) = ([0; 2], 0);
        for _ in 0..steps {
            *now += STEP;
            // A standing queue: a source that has had its share is skipped until another one sends.
            for _ in 0..loud + quiet {
                let (who, key) = if at % (loud + quiet) < loud { (0, LOUD) } else { (1, QUIET) };
                at += 1;
                if !shares.is_used_up(key, *now) {
                    shares.pass(key, 1400, *now);
                    passed[who] += 1;
                    break;
                }
            }
        }
        passed
    }

    #[test]
    fn loud_source_leaves_the_others_their_share() {
        let (mut shares, mut now) = (EvenShares::default(), Instant::now());
        let [loud, quiet] = offer(&mut shares, &mut now, 9, 1, 20_000);
        assert!(quiet * 10 > loud * 9, "{loud} {quiet}");
    }

    #[test]
    fn source_beside_one_that_sends_little_loses_next_to_nothing() {
        let (mut shares, mut now) = (EvenShares::default(), Instant::now());
        let (steps, mut lost) = (100_000, 0);
        for step in 0..steps {
            now += STEP;
            let key = if step % 1000 == 999 { QUIET } else { LOUD };
            if shares.is_used_up(key, now) {
                lost += 1;
            } else {
                shares.pass(key, 64, now);
            }
        }
        assert!(lost < steps / 100, "{lost} of {steps}");
    }

    #[test]
    fn who_got_less_than_others_is_modest() {
        let (mut shares, now) = (EvenShares::default(), Instant::now());
        assert!(!shares.is_modest(QUIET), "nobody is compared with nobody");
        for key in [LOUD, QUIET, LOUD] {
            shares.pass(key, 1400, now);
        }
        for interval in 1..50 {
            for key in [LOUD, QUIET, LOUD] {
                shares.pass(key, 1400, now + interval * INTERVAL);
            }
        }
        assert!(shares.is_modest(QUIET) && !shares.is_modest(LOUD));
        for interval in 50..52 {
            shares.pass(QUIET, 1400, now + interval * INTERVAL);
        }
        assert!(!shares.is_modest(QUIET), "it is alone");
    }

    #[test]
    fn source_alone_keeps_to_no_share() {
        let (mut shares, mut now) = (EvenShares::default(), Instant::now());
        assert_eq!(offer(&mut shares, &mut now, 1, 0, 20_000), [20_000, 0]);
        // Nor does it after the others have gone.
        offer(&mut shares, &mut now, 1, 1, 1000);
        offer(&mut shares, &mut now, 1, 0, 400);
        assert_eq!(offer(&mut shares, &mut now, 1, 0, 1000), [1000, 0]);
        now += Duration::from_secs(1);
        assert_eq!(offer(&mut shares, &mut now, 1, 0, 1000), [1000, 0]);
    }
}
