//! The board on which tasks record their current problems for `status` and `doctor`.

use std::collections::BTreeMap;

use overlay_control::ApiError;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use parking_lot::Mutex;

/// Who reports. `status` shows problems in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reporter {
    /// The socket for the wg tools.
    WgTools,
    /// The page of metrics.
    Metrics,
    /// The server of names.
    Names,
    /// The HTTP server.
    Http,
    /// Saving the flow table.
    Flows,
    /// Saving the issuer's state.
    Issuer,
    /// Saving the membership.
    Keeper,
    /// Saving the boot epoch.
    Epoch,
    /// The services of this host.
    Services,
    /// Public addresses and egress rules.
    Edge,
    /// `overlay-kubernetes`, or its silence.
    KubernetesAgent,
    /// The Service ranges of Kubernetes.
    KubernetesRanges,
    /// Saving the Kubernetes tables.
    KubernetesFile,
}

/// The problems that each reporter has now.
#[derive(Debug, Default)]
pub(crate) struct ProblemBoard {
    problems: Mutex<BTreeMap<Reporter, Vec<Problem>>>,
    /// Where another machine uses this host's identity. It has no problem code: `doctor` reports it, `status` does not.
    duplicate_identity: Mutex<Option<String>>,
}

impl ProblemBoard {
    /// Replaces a reporter's problems, and returns those it had before.
    pub(crate) fn set(&self, reporter: Reporter, problems: impl IntoIterator<Item = Problem>) -> Vec<Problem> {
        let problems = problems.into_iter().collect();
        self.problems.lock().insert(reporter, problems).unwrap_or_default()
    }

    /// Logs and records why a server could not start.
    pub(crate) fn not_started(&self, reporter: Reporter, problem: Problem) {
        tracing::warn!(why = %problem.why, next = %problem.next, "{}", problem.what);
        self.set(reporter, [problem]);
    }

    /// Records why state was not saved, or that it was; returns the problems of before.
    pub(crate) fn set_unsaved(&self, reporter: Reporter, error: Option<&ApiError>) -> Vec<Problem> {
        let problem = |error: &ApiError| Problem {
            code: ProblemCode::StateNotSaved.into(),
            what: "state cannot be stored; packets flow, and hosts cannot be admitted".to_owned(),
            why: error.why.clone(),
            next: error.next.clone(),
        };
        self.set(reporter, error.map(problem))
    }

    /// Records where another machine was seen using this host's identity.
    pub(crate) fn set_duplicate_identity(&self, place: &str) {
        *self.duplicate_identity.lock() = Some(place.to_owned());
    }

    /// Where another machine uses this host's identity, if one was seen.
    pub(crate) fn duplicate_identity(&self) -> Option<String> {
        self.duplicate_identity.lock().clone()
    }

    /// The problems of these reporters.
    pub(crate) fn of(&self, reporters: &[Reporter]) -> Vec<Problem> {
        let all = self.problems.lock();
        reporters.iter().filter_map(|reporter| all.get(reporter)).flatten().cloned().collect()
    }
}
