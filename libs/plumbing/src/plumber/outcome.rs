//! The scope and the outcome of a reconcile.

use overlay_control::api::Problem;

use crate::PlumbingError;
use crate::nft::TableVerification;

/// How much of the host a reconcile covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReconcileScope {
    /// Only the daemon's own changes. The rest of the host is taken to be as it was last seen, so the cost hardly grows with it.
    Changes,
    /// Also links, addresses, routes and rules, as netlink lists them.
    Routing,
    /// Also the installed nft tables, foreign firewalls and kernel settings.
    Everything,
}

impl ReconcileScope {
    /// Says whether installed nft tables are compared with the kernel's in this scope.
    pub(super) fn verification(self) -> TableVerification {
        match self {
            Self::Changes | Self::Routing => TableVerification::Skip,
            Self::Everything => TableVerification::Compare,
        }
    }
}

/// The outcome of a reconcile.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReconcileOutcome {
    /// The changes, one short phrase each.
    pub changes: Vec<String>,
    /// The faults that could not be repaired.
    pub problems: Vec<Problem>,
    /// Whether a step has failed.
    pub(super) has_failed: bool,
}

impl ReconcileOutcome {
    /// Adds the result of a repair: the change if it worked, a problem if it failed.
    pub(super) fn note(&mut self, result: Result<(), PlumbingError>, change: impl FnOnce() -> String) {
        self.note_if_changed(result.map(|()| true), change);
    }

    /// Like [`Self::note`], for a step that returns whether it changed anything.
    pub(super) fn note_if_changed(&mut self, result: Result<bool, PlumbingError>, change: impl FnOnce() -> String) {
        match result {
            Ok(true) => self.changes.push(change()),
            Ok(false) => {}
            Err(error) => self.report(&error),
        }
    }

    /// Adds an error as a problem.
    pub(super) fn report(&mut self, error: &PlumbingError) {
        self.problems.push(Problem::from(error));
        self.has_failed = true;
    }
}
