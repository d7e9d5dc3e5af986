//! Waiting for a condition; the only place of the harness that sleeps.

use std::time::{Duration, Instant};

use crate::timing;

/// The shortest pause between two polls.
const POLL: Duration = Duration::from_millis(15);
/// The shortest pause for polls that take processor time from the awaited work.
const SLOW_POLL: Duration = Duration::from_millis(200);
/// The pause grows to this fraction of the time waited so far. Most conditions start a program, so a long wait would
/// otherwise keep a processor busy. A measured time is too long by at most this fraction.
const BACK_OFF: u32 = 20;
/// The same in the crowd, where other tests can use the time.
const CROWD_BACK_OFF: u32 = 5;
/// The longest pause between two polls.
const LONGEST_PAUSE: Duration = Duration::from_millis(300);
/// In the suite, a wait gives up only at this many times its timeout. It is there to catch a hang.
const HANG_FACTOR: u32 = 10;
/// The most that the factor adds to a timeout, so that a test that fails does not hold the run up.
const LONGEST_EXTENSION: Duration = Duration::from_secs(300);

/// The condition did not come true in time.
#[derive(Debug)]
pub struct WaitError {
    what: String,
    waited: Duration,
}

impl std::fmt::Display for WaitError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "waited {:.1} s for {}, and it did not happen", self.waited.as_secs_f64(), self.what)
    }
}

impl std::error::Error for WaitError {}

/// Polls until the condition gives a value, and returns how long that took beside the value.
///
/// The timeout is a time limit in the sense of [`timing`]. The suite waits on, and a condition that comes true
/// in the extra time is reported as overdue. One that never comes true is an error in every run.
pub fn wait_for<T>(
    what: &str,
    timeout: Duration,
    condition: impl FnMut() -> Option<T>,
) -> Result<(T, Duration), WaitError> {
    judge(what, timeout, POLL, condition)
}

/// Like [`wait_for`] with longer pauses, for a condition that is expensive to check.
pub fn wait_slowly<T>(
    what: &str,
    timeout: Duration,
    condition: impl FnMut() -> Option<T>,
) -> Result<(T, Duration), WaitError> {
    judge(what, timeout, SLOW_POLL, condition)
}

/// Polls until the condition holds or the time is up, and returns whether it holds. This is for waits that may well run out.
pub fn wait_at_most(time: Duration, mut condition: impl FnMut() -> bool) -> bool {
    poll("", time, POLL, || condition().then_some(())).is_ok()
}

fn judge<T>(
    what: &str,
    timeout: Duration,
    pause: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Result<(T, Duration), WaitError> {
    let is_patient = timing::is_crowded() || !timing::is_judged();
    let miss = match poll(what, timeout, pause, &mut condition) {
        Err(miss) if is_patient && !timeout.is_zero() => miss,
        outcome => return outcome,
    };

    let extension = (timeout * (HANG_FACTOR - 1)).min(LONGEST_EXTENSION);
    let (value, more) = poll(what, extension, pause, condition)
        .map_err(|error| WaitError { waited: miss.waited + error.waited, ..error })?;
    let took = miss.waited + more;
    timing::overdue(format_args!("waited {took:.1?} for {what}, which must take less than {timeout:?}"));
    Ok((value, took))
}

fn poll<T>(
    what: &str,
    timeout: Duration,
    pause: Duration,
    mut condition: impl FnMut() -> Option<T>,
) -> Result<(T, Duration), WaitError> {
    let (start, back_off) = (Instant::now(), if timing::is_crowded() { CROWD_BACK_OFF } else { BACK_OFF });
    loop {
        // The last poll begins after the deadline, so one slow poll cannot use up the wait.
        let is_last = start.elapsed() >= timeout;
        if let Some(value) = condition() {
            return Ok((value, start.elapsed()));
        }
        if is_last {
            return Err(WaitError { what: what.to_owned(), waited: start.elapsed() });
        }
        let waited = start.elapsed();
        std::thread::sleep((waited / back_off).clamp(pause, LONGEST_PAUSE).min(timeout.saturating_sub(waited)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn condition_that_comes_true_returns_its_value() {
        let mut polls = 0;
        let (value, _) = wait_for("the third poll", Duration::from_secs(5), || {
            polls += 1;
            (polls == 3).then_some(polls)
        })
        .unwrap();
        assert_eq!(value, 3);
    }

    #[test]
    fn poll_that_outlasts_the_deadline_is_followed_by_another() {
        let (timeout, mut polls) = (Duration::from_millis(200), 0);
        let outcome = wait_for("the second poll", timeout, || {
            polls += 1;
            std::thread::sleep(timeout);
            (polls == 2).then_some(())
        });
        assert!(outcome.is_ok(), "{outcome:?}");
    }

    #[test]
    fn condition_that_never_comes_true_is_named_in_the_error() {
        let error = wait_for::<()>("a miracle", Duration::ZERO, || None).unwrap_err();
        assert!(error.to_string().contains("a miracle"), "{error}");
    }
}
