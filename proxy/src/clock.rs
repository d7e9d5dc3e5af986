//! The two clocks, in milliseconds.

use std::sync::LazyLock;
use std::time::{Instant, SystemTime};

use overlay_control::Timestamp;

static START: LazyLock<Instant> = LazyLock::new(Instant::now);
/// The monotonic clock's first reading, so that a time of 0 lies well in the past.
const FIRST_MS: u64 = 1_000_000;

/// The monotonic clock at an instant.
pub(crate) fn ms_at(instant: Instant) -> u64 {
    let since = instant.saturating_duration_since(*START);
    FIRST_MS + since.as_secs() * 1000 + u64::from(since.subsec_millis())
}

/// The monotonic clock.
pub(crate) fn now_ms() -> u64 {
    ms_at(Instant::now())
}

/// The wall clock, since 1970.
pub(crate) fn unix_ms() -> u64 {
    Timestamp::from(SystemTime::now()).unix_ms()
}
