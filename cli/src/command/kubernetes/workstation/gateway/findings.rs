//! Collects the gateway's faults. Problems are those of its own parts, and decide its health; warnings do not.

use overlay_control::api::{ApiError, GatewayReport, OverallHealth, Problem};

#[derive(Debug, Default)]
pub(super) struct GatewayFindings {
    /// The controller's problems and warnings, with those that are found here.
    pub(super) report: GatewayReport,
    has_outage: bool,
}

/// The cause of a fault, and the next step.
#[derive(Debug)]
pub(super) struct FaultCause {
    why: String,
    next: String,
}

impl FaultCause {
    pub(super) fn new(why: impl Into<String>, next: impl Into<String>) -> Self {
        Self { why: why.into(), next: next.into() }
    }

    fn of(self, code: &str, what: &str) -> Problem {
        Problem { code: code.to_owned(), what: what.to_owned(), why: self.why, next: self.next }
    }
}

impl GatewayFindings {
    pub(super) fn health(&self) -> OverallHealth {
        if self.has_outage {
            OverallHealth::Unhealthy
        } else if self.report.problems.is_empty() {
            OverallHealth::Healthy
        } else {
            OverallHealth::Degraded
        }
    }

    /// Adds a problem that leaves a part without any working pod.
    pub(super) fn outage(&mut self, code: &str, what: &str, cause: FaultCause) {
        self.has_outage = true;
        self.problem(code, what, cause);
    }

    pub(super) fn problem(&mut self, code: &str, what: &str, cause: FaultCause) {
        self.report.problems.push(cause.of(code, what));
    }

    pub(super) fn warning(&mut self, code: &str, what: &str, cause: FaultCause) {
        self.report.warn(cause.of(code, what));
    }

    pub(super) fn not_checked(&mut self, subjects: &str, cause: FaultCause) {
        self.warning("NOT_CHECKED", &format!("{subjects} are not checked"), cause);
    }

    /// Returns what was read, or warns that it could not be.
    pub(super) fn known<T>(&mut self, subjects: &str, read: Result<T, ApiError>) -> Option<T> {
        read.map_err(|error| self.not_checked(subjects, FaultCause::new(&*error.why, &*error.next))).ok()
    }
}
