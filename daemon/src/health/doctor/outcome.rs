//! The result of one check, with its reason and its fix.

use overlay_control::api::FindingStatus;

use super::remedy::FixAction;

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CheckOutcome {
    /// No fault was found.
    Ok,
    /// A fault was found.
    Bad,
    /// The check could not run.
    Skipped,
}

/// One check with its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DoctorCheck {
    /// Its name, stable.
    pub name: &'static str,
    /// The outcome of a check.
    pub outcome: CheckOutcome,
    /// The observation and its consequence.
    pub why: String,
    /// The actions that `--fix` applies.
    pub actions: Vec<FixAction>,
    /// Advice for a manual fix.
    pub advice: Option<String>,
}

impl DoctorCheck {
    pub(super) fn ok(name: &'static str, why: impl Into<String>) -> Self {
        Self { name, outcome: CheckOutcome::Ok, why: why.into(), actions: Vec::new(), advice: None }
    }

    pub(super) fn skipped(name: &'static str, why: impl Into<String>) -> Self {
        Self { outcome: CheckOutcome::Skipped, ..Self::ok(name, why) }
    }

    pub(super) fn fixable(name: &'static str, why: impl Into<String>, actions: Vec<FixAction>) -> Self {
        Self { outcome: CheckOutcome::Bad, actions, ..Self::ok(name, why) }
    }

    pub(super) fn advised(name: &'static str, why: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { outcome: CheckOutcome::Bad, advice: Some(advice.into()), ..Self::ok(name, why) }
    }

    /// The outcome as a status of the control protocol.
    #[must_use]
    pub(crate) fn status(&self) -> FindingStatus {
        match self.outcome {
            CheckOutcome::Ok => FindingStatus::Ok,
            CheckOutcome::Bad => FindingStatus::Bad,
            CheckOutcome::Skipped => FindingStatus::Skipped,
        }
    }
}
