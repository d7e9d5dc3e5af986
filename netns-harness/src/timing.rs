//! Time limits in tests, and the lines by which a test talks to `cargo lab test`.
//!
//! The suite runs many tests at once, in the *crowd*, where a miss says nothing about the product. So a test only reports its misses,
//! and the suite decides what follows. Only a run with `--timing` judges the limits. Under plain `cargo test` a miss fails at once.

use std::fmt::Display;
use std::time::Duration;

/// The variable in which the suite names the phase.
pub const PHASE: &str = "OVERLAY_TEST_PHASE";
/// The phase in which tests run side by side.
pub const CROWD: &str = "crowd";
/// The phase in which one test runs at a time.
pub const QUIET: &str = "quiet";
/// The variable that the suite sets when it judges time limits.
pub const JUDGED: &str = "OVERLAY_TEST_TIMING";
/// The start of the line that reports a missed time limit, after which the test has gone on.
pub const OVERDUE_MARK: &str = "OVERDUE: ";
/// The start of the line that reports a miss because of which the test has left an assertion out.
pub const LATE_MARK: &str = "LATE: ";
/// The start of the line of a test that waits for the quiet phase.
pub const DEFERRED_MARK: &str = "DEFERRED: ";
/// The start of the line of a test that cannot run on this machine. The reason follows.
pub const SKIPPED_MARK: &str = "SKIPPED";

/// The timeout for a condition that has no time limit of its own. A passing test never waits this long.
pub const MAX_WAIT: Duration = Duration::from_secs(30);

/// Checks a time limit on which no further step of the test relies.
///
/// # Panics
/// When the limit is missed outside the suite.
#[track_caller]
pub fn within(what: &str, limit: Duration, took: Duration) {
    if let Some(miss) = miss(what, limit, took) {
        overdue(miss);
    }
}

/// Checks a time limit on which an assertion relies, and returns whether it was met. If not, the test leaves that assertion out.
///
/// # Panics
/// When the limit is missed outside the suite.
#[must_use]
#[track_caller]
pub fn in_time(what: &str, limit: Duration, took: Duration) -> bool {
    if let Some(miss) = miss(what, limit, took) {
        late(miss);
    }
    took < limit
}

/// Reports a missed time limit that has cost the test no assertion.
///
/// # Panics
/// Outside the suite.
#[track_caller]
pub fn overdue(miss: impl Display) {
    report(OVERDUE_MARK, miss);
}

/// Reports that a busy machine may have kept the test from judging some behaviour. The suite runs it again in the *quiet phase*, alone.
///
/// # Panics
/// Outside the suite.
#[track_caller]
pub fn late(miss: impl Display) {
    report(LATE_MARK, miss);
}

/// Returns whether the test has the machine to itself. If not, the test returns at once, and the suite runs it in the quiet phase.
#[must_use]
pub fn is_quiet(why: &str) -> bool {
    if is_crowded() {
        println!("\n{DEFERRED_MARK}{why}");
    }
    !is_crowded()
}

/// Whether a missed time limit can fail the test.
pub fn is_judged() -> bool {
    std::env::var_os(PHASE).is_none() || std::env::var_os(JUDGED).is_some()
}

pub(crate) fn is_crowded() -> bool {
    std::env::var(PHASE).is_ok_and(|phase| phase == CROWD)
}

fn miss(what: &str, limit: Duration, took: Duration) -> Option<String> {
    println!("{what}: {took:.3?}");
    (took >= limit).then(|| format!("{what} took {took:.3?}, and must take less than {limit:?}"))
}

#[track_caller]
fn report(mark: &str, miss: impl Display) {
    assert!(std::env::var_os(PHASE).is_some(), "{miss}");
    println!("\n{mark}{miss}");
}
