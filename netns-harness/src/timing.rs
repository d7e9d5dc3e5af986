//! Time limits in tests, and the lines by which a test talks to `cargo lab test`.
//!
//! The suite runs many tests at once, in the *crowd*. A limit that is met there is met. A miss there says nothing about the
//! product, so the test only reports it, and the suite judges it again in the *quiet phase*, where it runs alone. Under plain
//! `cargo test` a miss fails at once.

use std::fmt::Display;
use std::time::Duration;

/// The variable in which the suite names the phase.
pub const PHASE: &str = "OVERLAY_TEST_PHASE";
/// The phase in which tests run side by side.
pub const CROWD: &str = "crowd";
/// The phase in which one test runs at a time.
pub const QUIET: &str = "quiet";
/// The start of the line that reports a missed time limit.
pub const LATE_MARK: &str = "LATE: ";
/// The start of the line of a test that waits for the quiet phase.
pub const DEFERRED_MARK: &str = "DEFERRED: ";
/// The start of the line of a test that cannot run on this machine. The reason follows.
pub const SKIPPED_MARK: &str = "SKIPPED";

/// The timeout for a condition that has no time limit of its own. A passing test never waits this long.
pub const MAX_WAIT: Duration = Duration::from_secs(30);

/// Judges a time limit, and returns whether it was met. A test whose next steps rely on the limit returns if it was not.
///
/// # Panics
/// When the limit is missed outside the suite.
#[track_caller]
pub fn within(what: &str, limit: Duration, took: Duration) -> bool {
    println!("{what}: {took:.3?}");
    if took >= limit {
        late(format_args!("{what} took {took:.3?}, and must take less than {limit:?}"));
    }
    took < limit
}

/// Reports a miss that a busy machine can cause.
///
/// # Panics
/// Outside the suite.
#[track_caller]
pub fn late(miss: impl Display) {
    assert!(std::env::var_os(PHASE).is_some(), "{miss}");
    println!("\n{LATE_MARK}{miss}");
}

/// Returns whether the test has the machine to itself. If not, the test returns at once, and the suite runs it in the quiet phase.
#[must_use]
pub fn is_quiet(why: &str) -> bool {
    if is_crowded() {
        println!("\n{DEFERRED_MARK}{why}");
    }
    !is_crowded()
}

pub(crate) fn is_crowded() -> bool {
    std::env::var(PHASE).is_ok_and(|phase| phase == CROWD)
}
