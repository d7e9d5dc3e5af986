//! A clock that keeps running while the host sleeps.

use std::time::Duration;

/// Time since this boot, sleep included; the monotonic clock stands still while the host sleeps.
#[must_use]
pub fn since_boot() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    Duration::new(u64::try_from(now.tv_sec).unwrap_or(0), u32::try_from(now.tv_nsec).unwrap_or(0))
}
