//! The report of a broken invariant.

use std::fmt;
use std::time::Duration;

/// A broken invariant, with what is needed to see it again.
#[derive(Debug, Clone)]
pub struct Violation {
    /// Which, `S1` to `S31`.
    pub invariant: &'static str,
    /// The observation that broke it.
    pub what: String,
    /// The seed of the run.
    pub seed: u64,
    /// Virtual time.
    pub at: Duration,
    /// The last events before it.
    pub trace: String,
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { invariant, what, seed, at, trace } = self;
        write!(f, "{invariant} broken with seed {seed} at {:.3} s: {what}\n{trace}", at.as_secs_f64())
    }
}

impl std::error::Error for Violation {}

/// A broken invariant, before the run adds seed, time and trace.
pub(crate) type Broken = (&'static str, String);
