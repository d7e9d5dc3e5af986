//! The task that saves the tables, watches for kube-proxy, and reports Kubernetes problems.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::kubernetes::NODE_LABEL;
use tokio::sync::watch;

use super::kube_proxy::{KubeProxyProcess, KubeProxyTracker, RuleFinder};
use super::state::silent_agent_problem;
use super::{KubernetesState, TableFile};
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::membership::MembershipState;

/// The shortest pause between two saves.
const MIN_PAUSE: Duration = Duration::from_secs(1);
/// A pause is at least this many times as long as the save before it, so that large tables that change all the time cost little.
const PAUSE_FACTOR: u32 = 50;
/// The same after a change of pods. It is saved at once if it can be, since a crash would cut off the pods that the file lacks.
const POLICY_PAUSE_FACTOR: u32 = 10;

/// Why the task wakes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum WakeReason {
    Stop,
    Tick,
    Policies,
}

pub(crate) struct KubernetesTask {
    /// The tables and the last report.
    pub(crate) state: Arc<KubernetesState>,
    /// Where the tables are saved.
    pub(crate) file: TableFile,
    /// The membership, whose certificate says whether this host is a node.
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) problem_table: Arc<ProblemTable>,
}

impl KubernetesTask {
    /// Runs until `stop` is set, and saves what has changed before it ends.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let (mut saved, mut next_save) = (None, Instant::now());
        let (mut finder, mut observer) = (RuleFinder::default(), KubeProxyTracker::default());
        let mut tick = crate::process::clock::ticker(MIN_PAUSE);
        let mut is_first = true;
        let mut policies = self.state.policies.subscribe();
        let (mut has_unsaved_policies, mut next_policy_save) = (false, next_save);
        loop {
            let wake = tokio::select! {
                _ = stop.changed() => WakeReason::Stop,
                () = async {}, if std::mem::take(&mut is_first) => WakeReason::Tick,
                _ = tick.tick() => WakeReason::Tick,
                Ok(()) = policies.changed(), if !has_unsaved_policies => {
                    has_unsaved_policies = true;
                    continue;
                }
                () = tokio::time::sleep_until(next_policy_save.into()), if has_unsaved_policies => WakeReason::Policies,
            };
            let (now, changed) = (Instant::now(), *self.state.changed.borrow());
            if changed != saved && (wake != WakeReason::Tick || now >= next_save) {
                if self.save().await {
                    saved = changed;
                }
                next_save = now + now.elapsed() * PAUSE_FACTOR;
                next_policy_save = now + now.elapsed() * POLICY_PAUSE_FACTOR;
            }
            match wake {
                WakeReason::Stop => return,
                WakeReason::Policies => {
                    has_unsaved_policies = false;
                    continue;
                }
                WakeReason::Tick => {}
            }
            let is_node =
                self.member_state.certificate().is_some_and(|own| own.certificate.labels.contains_key(NODE_LABEL));
            let (mut problems, process) = match self.state.reported(now) {
                Some(report) => (report.problems, report.kube_proxy),
                None => (Vec::from_iter(is_node.then(silent_agent_problem)), KubeProxyProcess::Unknown),
            };
            if is_node {
                let (traffic, problem) = observer.handle_observation(process, finder.find(process).await, now);
                *self.state.traffic.lock() = Some(traffic);
                problems.extend(problem);
            }
            self.problem_table.set(ProblemSource::KubernetesAgent, problems);
        }
    }

    /// Saves the active tables, and returns whether that succeeded.
    async fn save(&self) -> bool {
        let (file, state) = (self.file.clone(), Arc::clone(&self.state));
        let Ok(outcome) = tokio::task::spawn_blocking(move || state.save(&file)).await else { return false };
        let problem = outcome.as_ref().err().map(|error| {
            let error = error.to_api();
            Problem {
                code: ProblemCode::StateNotSaved.into(),
                what:
                    "the Services and policies of Kubernetes cannot be saved; after a restart they need the API server"
                        .to_owned(),
                why: error.why,
                next: error.next,
            }
        });
        self.problem_table.set(ProblemSource::KubernetesFile, problem);
        outcome.is_ok()
    }
}
