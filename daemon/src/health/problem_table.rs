//! The table in which tasks record their current problems for `status` and `doctor`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_control::ApiError;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::gossip::RecordKind;
use parking_lot::Mutex;

/// How long a copy of this host is shown. One that waits is reported about every 20 seconds.
const COPY_MEMORY: Duration = Duration::from_secs(35);

/// The source of a problem. `status` shows problems in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ProblemSource {
    /// The socket for the wg tools.
    WgTools,
    Metrics,
    /// The listener for streams.
    Streams,
    /// The DNS names in `node.endpoints`, of this host and of members.
    EndpointNames,
    /// The DNS server.
    Names,
    Http,
    /// The recording of flows.
    Recording,
    /// Saving the flow table.
    Flows,
    /// Saving the issuer's state.
    Issuer,
    /// Saving the membership.
    MembershipSaver,
    /// Saving the boot epoch.
    Epoch,
    /// The services of this host.
    Services,
    /// The health checks of this host.
    Checks,
    /// The log of flows through virtual addresses.
    FlowLog,
    /// Entries that gossip cannot spread, or has not received.
    Gossip,
    /// Definitions that were overwritten, or have not arrived.
    Definitions,
    /// Saving the definitions.
    DefinitionFile,
    /// Route grants that certificates do not follow.
    Grants,
    /// Devices that cannot connect.
    Devices,
    /// Public addresses and egress rules.
    Edge,
    /// Sites, and this host's proxy.
    Sites,
    /// The listener for other hosts' proxies.
    LoopbackRelay,
    /// The mesh, and its proxy on this host.
    Mesh,
    /// `overlay-kubernetes`, or its silence.
    KubernetesAgent,
    /// The Service ranges of Kubernetes.
    KubernetesRanges,
    /// Saving the Kubernetes tables.
    KubernetesFile,
}

/// The problems that each reporter has now.
#[derive(Debug, Default)]
pub(crate) struct ProblemTable {
    problems: Mutex<BTreeMap<ProblemSource, Vec<Problem>>>,
    /// The location of another machine with this host's identity, and when it was last seen.
    duplicate_identity: Mutex<Option<(String, Instant)>>,
    /// The number of this host's entries that no member gets, by kind.
    unpublished: Mutex<BTreeMap<RecordKind, usize>>,
}

impl ProblemTable {
    /// Replaces a reporter's problems, and returns those it had before.
    pub(crate) fn set(&self, reporter: ProblemSource, problems: impl IntoIterator<Item = Problem>) -> Vec<Problem> {
        let problems = problems.into_iter().collect();
        self.problems.lock().insert(reporter, problems).unwrap_or_default()
    }

    /// Logs and records why a server could not start.
    pub(crate) fn not_started(&self, reporter: ProblemSource, problem: Problem) {
        tracing::warn!(why = %problem.why, next = %problem.next, "{}", problem.what);
        self.set(reporter, [problem]);
    }

    /// Records or clears a failure to save state, and returns the previous problems.
    pub(crate) fn set_unsaved(&self, reporter: ProblemSource, error: Option<&ApiError>) -> Vec<Problem> {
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
        *self.duplicate_identity.lock() = Some((place.to_owned(), Instant::now()));
    }

    /// The location of another machine with this host's identity, if one was seen lately.
    pub(crate) fn duplicate_identity(&self) -> Option<String> {
        self.duplicate_identity.lock().clone().filter(|(_, seen)| seen.elapsed() < COPY_MEMORY).map(|(place, _)| place)
    }

    /// Records how many of this host's entries no member gets.
    pub(crate) fn set_unpublished(&self, counts: BTreeMap<RecordKind, usize>) {
        *self.unpublished.lock() = counts;
    }

    /// The number of this host's entries of one kind that no member gets.
    pub(crate) fn unpublished(&self, kind: RecordKind) -> usize {
        self.unpublished.lock().get(&kind).copied().unwrap_or(0)
    }

    /// The problems of all reporters.
    pub(crate) fn all(&self) -> Vec<Problem> {
        self.problems.lock().values().flatten().cloned().collect()
    }

    /// The problems of these reporters.
    pub(crate) fn of(&self, reporters: &[ProblemSource]) -> Vec<Problem> {
        let all = self.problems.lock();
        reporters.iter().filter_map(|reporter| all.get(reporter)).flatten().cloned().collect()
    }
}
