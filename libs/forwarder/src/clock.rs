//! The clocks that the standard library lacks.

use std::time::Duration;

use rustix::time::ClockId;

/// Time since this boot, sleep included; the monotonic clock stands still while the host sleeps.
#[must_use]
pub fn since_boot() -> Duration {
    read_clock(ClockId::Boottime)
}

pub(crate) fn read_clock(clock: ClockId) -> Duration {
    let now = rustix::time::clock_gettime(clock);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
