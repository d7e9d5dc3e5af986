//! The wall clock.

use std::time::SystemTime;

use overlay_control::Timestamp;

/// 2024-01-01, in seconds since 1970: no release of this program is older, so a clock before it is wrong.
pub const EARLIEST_UNIX: u64 = 1_704_067_200;

/// The wall clock, in milliseconds since 1970.
pub fn unix_ms() -> u64 {
    Timestamp::from(SystemTime::now()).unix_ms()
}

/// The wall clock, in seconds since 1970.
pub fn unix_now() -> u64 {
    unix_ms() / 1000
}
