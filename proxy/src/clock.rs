//! The two clocks, in milliseconds. In tests both follow tokio's clock, which can be paused.

use std::sync::LazyLock;
use std::time::SystemTime;

use overlay_control::Timestamp;
use tokio::time::Instant;

static START: LazyLock<Instant> = LazyLock::new(|| Instant::from_std(std::time::Instant::now()));
/// The monotonic clock's first reading, so that a time of 0 lies well in the past.
const FIRST_MS: u64 = 1_000_000;

/// The monotonic clock at an instant.
pub(crate) fn ms_at(instant: Instant) -> u64 {
    match instant.checked_duration_since(*START) {
        Some(since) => FIRST_MS + since.as_secs() * 1000 + u64::from(since.subsec_millis()),
        // A test may have paused its clock before the first reading. Both cases round towards the past.
        None => FIRST_MS.saturating_sub((*START - instant).as_nanos().div_ceil(1_000_000) as u64),
    }
}

/// The monotonic clock.
pub(crate) fn now_ms() -> u64 {
    ms_at(Instant::now())
}

/// The wall clock, since 1970.
#[cfg(not(test))]
pub(crate) fn unix_ms() -> u64 {
    Timestamp::from(SystemTime::now()).unix_ms()
}

/// A wall clock that starts at the real time, and then advances with the monotonic clock.
#[cfg(test)]
pub(crate) fn unix_ms() -> u64 {
    static OFFSET_MS: LazyLock<u64> = LazyLock::new(|| {
        let unpaused = Instant::from_std(std::time::Instant::now());
        Timestamp::from(SystemTime::now()).unix_ms() - ms_at(unpaused)
    });

    *OFFSET_MS + now_ms()
}
