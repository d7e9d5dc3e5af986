//! The Kubernetes state that tasks share.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use overlay_control::ProblemCode;
use overlay_control::api::{KubeProxyMode, NetworkPolicyStatus, Problem, ServiceTraffic};
use overlay_director::{NodePolicies, PodStats};
use overlay_services::kubernetes::{KubernetesTables, TableReceiver};
use overlay_wire::kubernetes::policy::PolicyTables;
use overlay_wire::kubernetes::policy::{KubernetesPolicy, PolicyTier};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::JoinError;

use super::kube_proxy::KubeProxyProcess;
use super::metrics::NodeMetrics;
use super::{RestoredTables, TableFile};
use crate::storage::StateFileError;

/// `overlay-kubernetes` reports every few seconds; after this long it counts as gone.
const SILENT_AFTER: Duration = Duration::from_secs(30);
/// The most problems of one report that `status` shows.
const MAX_PROBLEMS: usize = 64;

/// The tables, and what their sender has reported.
#[derive(Debug)]
pub(crate) struct KubernetesState {
    /// The tables. Requests change them, and the director applies the changes.
    pub(crate) receiver: Mutex<TableReceiver>,
    /// The compiled network policies. They lag the tables by the compile time.
    pub(crate) policies: watch::Sender<NodePolicies>,
    /// Held while `policies` is brought up to date, so that an older state never replaces a newer one.
    compile_lock: tokio::sync::Mutex<()>,
    /// Held while the tables are saved, for the same reason.
    saving: Mutex<()>,
    /// The policies of the save that began last. They can be newer than those in effect.
    written: Mutex<Option<Arc<PolicyTables>>>,
    /// The director's count of pods.
    pub(crate) pod_stats: Mutex<PodStats>,
    /// When the tables last changed in this run.
    pub(crate) changed: watch::Sender<Option<SystemTime>>,
    /// The handler of each kind of Service traffic, if this host is a node. The task writes it.
    pub(crate) traffic: Mutex<Option<ServiceTraffic>>,
    pub(crate) metrics: Mutex<NodeMetrics>,
    /// The last report and its time; until the first one, the time of the start.
    report: Mutex<(AgentReport, Instant)>,
}

/// The agent's report.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct AgentReport {
    pub(super) problems: Vec<Problem>,
    pub(super) kube_proxy: KubeProxyProcess,
}

impl KubernetesState {
    /// Starts with the tables of the last run.
    pub(crate) fn new(RestoredTables { tables, is_policy_off, is_upgrade }: RestoredTables, now: Instant) -> Self {
        let policies = NodePolicies { is_current: is_policy_off, is_upgrade, ..NodePolicies::default() };
        Self {
            policies: watch::Sender::new(policies.with_tables(tables.shared_policy())),
            compile_lock: tokio::sync::Mutex::new(()),
            saving: Mutex::new(()),
            written: Mutex::new(tables.shared_policy()),
            pod_stats: Mutex::default(),
            receiver: Mutex::new(TableReceiver::restored(tables)),
            changed: watch::Sender::new(None),
            traffic: Mutex::new(None),
            metrics: Mutex::default(),
            report: Mutex::new((AgentReport { problems: Vec::new(), kube_proxy: KubeProxyProcess::Unknown }, now)),
        }
    }

    /// Whether `policies` lacks something that the agent has sent. Call it only after the agent has sent tables.
    pub(crate) fn are_policies_behind(&self) -> bool {
        let (sent, known) = (self.receiver.lock().tables().shared_policy(), self.policies.borrow());
        !known.is_current || sent.as_ref().map(Arc::as_ptr) != known.tables.as_ref().map(Arc::as_ptr)
    }

    /// Writes the tables to their file. It blocks.
    pub(crate) fn save(&self, file: &TableFile) -> Result<(), StateFileError> {
        let _guard = self.saving.lock();
        file.save(&self.tables_to_write())
    }

    fn tables_to_write(&self) -> KubernetesTables {
        let receiver = self.receiver.lock();
        *self.written.lock() = receiver.tables().shared_policy();
        receiver.tables().clone()
    }

    /// Brings `policies` up to date with the tables that the agent has sent.
    ///
    /// If they may forbid more than those in effect, `save` is awaited first: a daemon that crashes starts from the file, and would
    /// open what a policy has closed since. Tables that arrive meanwhile wait for the next call.
    pub(crate) async fn update_policies(&self, save: impl Future<Output = ()>) -> Result<(), JoinError> {
        let _guard = self.compile_lock.lock().await;
        let sent = self.receiver.lock().tables().shared_policy();
        let known = self.policies.borrow().clone();
        let written = self.written.lock().clone();
        let tightens = |other: &Option<Arc<PolicyTables>>| {
            sent.as_ref().is_some_and(|sent| other.as_ref().is_none_or(|other| sent.may_tighten(other)))
        };
        if tightens(&known.tables) || tightens(&written) {
            save.await;
        }
        let compiled = tokio::task::spawn_blocking(move || known.with_tables(sent)).await?;
        self.policies.send_replace(NodePolicies { is_current: true, ..compiled });
        Ok(())
    }

    /// The addresses of this node that tunnels should use.
    pub(crate) fn underlay(&self) -> Vec<std::net::IpAddr> {
        self.receiver.lock().tables().cluster().underlay.clone()
    }

    /// Counts the policies and pods.
    pub(crate) fn policy_status(&self) -> NetworkPolicyStatus {
        let policies = self.policies.borrow().clone();
        let count = |is_it: fn(&KubernetesPolicy) -> bool| {
            policies.compiled.all().iter().filter(|(_, it)| is_it(it)).count() as u64
        };
        let pod_stats = self.pod_stats.lock();
        NetworkPolicyStatus {
            enforced: policies.tables.is_some(),
            network_policies: count(|policy| policy.tier == PolicyTier::Namespace),
            cluster_network_policies: count(|policy| policy.tier != PolicyTier::Namespace),
            audited: count(|policy| policy.audit),
            own_pods: pod_stats.own as u64,
            awaited_pods: pod_stats.awaited.len() as u64,
            remote_pods: pod_stats.remote as u64,
        }
    }

    /// Replaces the last report.
    pub(crate) fn handle_report(&self, mut problems: Vec<Problem>, kube_proxy: Option<KubeProxyMode>, now: Instant) {
        problems.truncate(MAX_PROBLEMS);
        *self.report.lock() = (
            AgentReport {
                problems,
                kube_proxy: kube_proxy.map_or(KubeProxyProcess::Absent, KubeProxyProcess::Running),
            },
            now,
        );
    }

    /// The last report, unless it is stale.
    pub(super) fn reported(&self, now: Instant) -> Option<AgentReport> {
        let report = self.report.lock();
        (now.saturating_duration_since(report.1) < SILENT_AFTER).then(|| report.0.clone())
    }
}

/// The problem of a node without a recent report.
pub(super) fn silent_agent_problem() -> Problem {
    Problem {
        code: ProblemCode::KubernetesSilent.into(),
        what: "this node does not follow changes to Services and network policies, and new pods cannot start on it".to_owned(),
        why: format!(
            "overlay-kubernetes has not reported for {} s; the Services, endpoints and policies that it last sent stay active",
            SILENT_AFTER.as_secs()
        ),
        next: "`kubectl -n overlay-system get pods -o wide` names this node's pod; read `kubectl -n overlay-system logs POD -c agent`"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::SyncPosition;

    use super::*;

    #[tokio::test]
    async fn tables_that_arrive_during_a_save_wait_for_their_own() {
        let state = KubernetesState::new(RestoredTables::default(), Instant::now());
        let send = |session, namespace: &str| {
            let tables = serde_json::json!({ "policy": { "namespaces": { namespace: {} } } });
            let tables = serde_json::from_value(tables).unwrap();
            state.receiver.lock().handle_last_chunk(SyncPosition { session, number: 0 }, tables).unwrap();
        };
        let active = || Vec::from_iter(state.policies.borrow().tables.as_ref().unwrap().namespaces.keys().cloned());
        send(1, "saved");
        state.update_policies(async { send(2, "late") }).await.unwrap();
        assert_eq!(active(), ["saved"]);
        let mut during_save = Vec::new();
        state
            .update_policies(async {
                state.tables_to_write();
                during_save = active();
            })
            .await
            .unwrap();
        assert_eq!([during_save, active()], [["saved"], ["late"]]);
        state.update_policies(async { panic!("nothing has changed") }).await.unwrap();

        // The file gets tables that never come into force, because the next request takes them back.
        send(3, "passing");
        state.tables_to_write();
        send(4, "late");
        let mut is_saved = false;
        state.update_policies(async { is_saved = true }).await.unwrap();
        assert!(is_saved);
    }

    #[test]
    fn report_counts_until_its_sender_falls_silent() {
        let start = Instant::now();
        let state = KubernetesState::new(RestoredTables::default(), start);
        let seen = |now| state.reported(now).map(|report| (report.problems.len(), report.kube_proxy));
        assert_eq!([seen(start), seen(start + SILENT_AFTER)], [Some((0, KubeProxyProcess::Unknown)), None]);
        state.handle_report(vec![silent_agent_problem(); 1000], None, start + SILENT_AFTER);
        assert_eq!(seen(start + SILENT_AFTER), Some((MAX_PROBLEMS, KubeProxyProcess::Absent)));
    }
}
