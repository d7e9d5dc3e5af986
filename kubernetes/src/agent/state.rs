//! The state that the agent's tasks share.

use overlay_control::ApiError;
use overlay_control::api::{KubeProxyMode, KubernetesStatus};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::rollout::PodRollout;
use crate::policies::PolicyStore;
use crate::problems::ProblemRegistry;
use crate::tables::ServiceStore;

/// overlayd's last answer about its tables; `None` before it was first asked.
pub(super) type DaemonAnswer = Option<Result<KubernetesStatus, ApiError>>;

/// The state of the agent. No lock is held across an `await`.
#[derive(Debug, Default)]
pub(super) struct AgentState {
    /// The name of this node.
    pub(super) node_name: String,
    /// The cluster's objects. The watches write it.
    pub(super) store: Mutex<ServiceStore>,
    /// The policies and what they select. Their watches write it.
    pub(super) policies: watch::Sender<PolicyStore>,
    /// Wakes the sender when a store has changed.
    pub(super) changed: Notify,
    /// overlayd's last answer. The sender writes it.
    pub(super) daemon: watch::Sender<DaemonAnswer>,
    /// Whether that overlayd is this pod's. The sender writes it.
    pub(super) rollout: PodRollout,
    /// The mode of the kube-proxy that runs on this node, if one does. The task of the health checks writes it.
    pub(super) kube_proxy: Mutex<Option<KubeProxyMode>>,
    /// The reason why pods have no network although overlayd runs. The task of the Node's events writes it.
    pub(super) outage: Mutex<Option<ApiError>>,
    /// The problems of all tasks.
    pub(super) problems: ProblemRegistry,
}

impl AgentState {
    /// Changes the store and wakes the sender.
    pub(super) fn change(&self, change: impl FnOnce(&mut ServiceStore)) {
        change(&mut self.store.lock());
        self.changed.notify_one();
    }

    /// Changes the policy store, and wakes the sender and whoever waits for the store.
    pub(super) fn change_policies(&self, change: impl FnOnce(&mut PolicyStore)) {
        self.policies.send_modify(change);
        self.changed.notify_one();
    }

    /// Takes something out of the policy store, and wakes nobody.
    pub(super) fn take_policies<T: Default>(&self, take: impl FnOnce(&mut PolicyStore) -> T) -> T {
        let mut taken = T::default();
        self.policies.send_if_modified(|store| {
            taken = take(store);
            false
        });
        taken
    }

    /// Waits until the policy store meets a condition.
    pub(super) async fn wait_for_policies(&self, condition: impl FnMut(&PolicyStore) -> bool) {
        // It fails only without a sender, and `self` has that.
        let _ = self.policies.subscribe().wait_for(condition).await;
    }

    /// Whether this node writes the events about what all nodes see alike. The gateways do, since there are at most three and
    /// they are replaced when they fail. Every node does in a cluster without any.
    pub(super) fn writes_cluster_events(&self) -> bool {
        match &*self.daemon.borrow() {
            Some(Ok(status)) if self.rollout.should_report() => {
                status.gateways.is_empty() || status.gateways.contains(&self.node_name)
            }
            _ => false,
        }
    }
}
