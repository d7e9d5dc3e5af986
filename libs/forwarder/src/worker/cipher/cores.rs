//! Decides from processor times whether a worker would gain from a second core, and whether one is free.

use std::io;
use std::time::{Duration, Instant};

use rustix::thread::sched_getaffinity;

/// The cores that a worker must use before its cipher thread joins in, and that both must use for it to stay. A stream that its
/// worker limits still leaves that worker short pauses.
const BUSY_TO_START: f64 = 0.8;
const BUSY_TO_STAY: f64 = 0.7;
/// The same for their cores and the idle ones together. With less, the two threads would take turns on one core.
const AVAILABLE_TO_START: f64 = 1.5;
const AVAILABLE_TO_STAY: f64 = 1.25;
/// The unit of `/proc/stat` (`USER_HZ`), on every architecture that is still made.
const TICK: Duration = Duration::from_millis(10);

/// Processor times up to one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Usage {
    at: Instant,
    /// Of a worker and its cipher thread.
    busy: Duration,
    /// Of the cores on which they may run.
    idle: Duration,
}

impl Usage {
    pub(super) fn read(busy: Duration) -> io::Result<Self> {
        let allowed = sched_getaffinity(None)?;
        let stat = std::fs::read_to_string("/proc/stat")?;
        let is_allowed = |core| core < rustix::thread::CpuSet::MAX_CPU && allowed.is_set(core);
        Ok(Self { at: Instant::now(), busy, idle: idle_time(&stat, is_allowed) })
    }

    /// Whether the cipher thread should work from now on, judging by the time since `earlier`.
    pub(super) fn wants_second_core(&self, earlier: &Self, is_on: bool) -> bool {
        let elapsed = self.at.saturating_duration_since(earlier.at);
        let busy = self.busy.saturating_sub(earlier.busy).div_duration_f64(elapsed);
        let available = busy + self.idle.saturating_sub(earlier.idle).div_duration_f64(elapsed);

        if is_on {
            busy >= BUSY_TO_STAY && available >= AVAILABLE_TO_STAY
        } else {
            busy >= BUSY_TO_START && available >= AVAILABLE_TO_START
        }
    }
}

/// The sum of `idle` and `iowait` over the lines of single cores (proc_stat(5)).
fn idle_time(stat: &str, is_allowed: impl Fn(usize) -> bool) -> Duration {
    let mut idle = Duration::ZERO;
    for line in stat.lines() {
        let mut fields = line.split_whitespace();
        let core = fields.next().and_then(|name| name.strip_prefix("cpu")?.parse().ok());
        if core.is_some_and(&is_allowed) {
            let ticks = fields.skip(3).take(2).filter_map(|field| field.parse::<u64>().ok());
            idle = ticks.fold(idle, |sum, ticks| sum.saturating_add(TICK.mul_f64(ticks as f64)));
        }
    }
    idle
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_idle_time_of_allowed_cores_counts() {
        let stat = "cpu  9 9 9 900 90 9\ncpu0 1 1 1 100 20 1\ncpu1 1 1 1 700 0 1\ncpu12 1 1 1 3 4 1\nintr 5 5 5 5 5\n";
        assert_eq!(idle_time(stat, |core| core != 1), Duration::from_millis(1270));
        assert!(Usage::read(Duration::ZERO).unwrap().idle > Duration::ZERO);
    }

    #[test]
    fn second_core_needs_a_busy_worker_and_a_free_core() {
        let earlier = Usage { at: Instant::now(), busy: Duration::ZERO, idle: Duration::ZERO };
        let verdicts = |busy_ms, idle_ms| {
            let at = earlier.at + Duration::from_millis(100);
            let usage = Usage { at, busy: Duration::from_millis(busy_ms), idle: Duration::from_millis(idle_ms) };
            [false, true].map(|is_on| usage.wants_second_core(&earlier, is_on))
        };

        assert_eq!(verdicts(98, 90), [true, true], "saturated beside an idle core");
        assert_eq!(verdicts(180, 0), [true, true], "both threads at work");
        assert_eq!(verdicts(90, 20), [false, false], "the other cores are taken");
        assert_eq!(verdicts(40, 700), [false, false], "the link is the limit");
        assert_eq!(verdicts(75, 60), [false, true], "no flapping at the edge");
    }
}
