//! The wall clock, and the tick that periodic tasks share.

use std::sync::OnceLock;
use std::time::{Duration, SystemTime};

use overlay_control::Timestamp;
use tokio::time::{Instant, Interval, MissedTickBehavior};

/// 2024-01-01, in seconds since 1970: no release of this program is older, so a clock before it is wrong.
pub(crate) const EARLIEST_UNIX: u64 = 1_704_067_200;

/// The wall clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    Timestamp::from(SystemTime::now()).unix_ms()
}

/// The wall clock, in seconds since 1970.
pub fn unix_now() -> u64 {
    unix_ms() / 1000
}

/// Sleeps until the next multiple of a period, which is at most that long. All tasks on this tick cost an idle daemon one wake-up.
pub(crate) async fn aligned_tick(period: Duration) {
    tokio::time::sleep_until(next_tick(period, Instant::now())).await;
}

/// The same as an interval, for a loop that also waits for other things.
pub(crate) fn ticker(period: Duration) -> Interval {
    let mut interval = tokio::time::interval_at(next_tick(period, Instant::now()), period);
    interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    interval
}

/// The time at which a task of this period that has just run should run again, so that it comes to share the tick.
///
/// A task that is off the tick catches up in steps, because a short period would take answers under way for lost.
pub(crate) fn towards_tick(period: Duration, now: std::time::Instant) -> std::time::Instant {
    next_tick(period, now.into()).into_std().max(now + period * 3 / 4)
}

fn next_tick(period: Duration, now: Instant) -> Instant {
    static FIRST: OnceLock<Instant> = OnceLock::new();
    let into_period = now.saturating_duration_since(*FIRST.get_or_init(|| now)).as_nanos() % period.as_nanos();
    now + period - Duration::from_nanos(into_period as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_that_begin_apart_wake_together() {
        let second = Duration::from_secs(1);
        let first = next_tick(2 * second, Instant::now() + second);
        for later in [0, 1, 999] {
            assert_eq!(next_tick(second, first + Duration::from_millis(later)), first + second);
        }
        assert_eq!(next_tick(2 * second, first + second), first + 2 * second);
    }

    #[test]
    fn task_off_the_beat_joins_it_and_never_waits_longer_than_its_period() {
        let second = Duration::from_secs(1);
        let aligned_tick = next_tick(second, Instant::now() + second).into_std();

        for late_ms in [1, 260, 999] {
            let mut now = aligned_tick + Duration::from_millis(late_ms);
            for _ in 0..4 {
                let next = towards_tick(second, now);
                assert!((second * 3 / 4..=second).contains(&(next - now)));
                now = next;
            }
            assert_eq!((now - aligned_tick).subsec_nanos(), 0, "{late_ms} ms late");
        }
    }
}
