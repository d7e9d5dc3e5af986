//! The result of one check, with its reason and its fix.

use overlay_control::api::FindingStatus;

use super::remedy::Action;

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// No fault was found.
    Ok,
    /// A fault was found.
    Bad,
    /// The check could not run.
    Skipped,
}

/// One check with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Check {
    /// Its name, stable.
    pub name: &'static str,
    /// The outcome of a check.
    pub outcome: Outcome,
    /// The observation and its consequence.
    pub why: String,
    /// The actions that `--fix` applies.
    pub actions: Vec<Action>,
    /// Advice for a manual fix.
    pub advice: Option<String>,
}

impl Check {
    pub(super) fn ok(name: &'static str, why: impl Into<String>) -> Self {
        Self { name, outcome: Outcome::Ok, why: why.into(), actions: Vec::new(), advice: None }
    }

    pub(super) fn skipped(name: &'static str, why: impl Into<String>) -> Self {
        Self { outcome: Outcome::Skipped, ..Self::ok(name, why) }
    }

    pub(super) fn fixable(name: &'static str, why: impl Into<String>, actions: Vec<Action>) -> Self {
        Self { outcome: Outcome::Bad, actions, ..Self::ok(name, why) }
    }

    pub(super) fn advised(name: &'static str, why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { outcome: Outcome::Bad, advice: Some(advice.into()), ..Self::ok(name, why) }
    }

    /// The outcome as a status of the control protocol.
    #[must_use]
    pub fn status(&self) -> FindingStatus {
        match self.outcome {
            Outcome::Ok => FindingStatus::Ok,
            Outcome::Bad => FindingStatus::Bad,
            Outcome::Skipped => FindingStatus::Skipped,
        }
    }
}
