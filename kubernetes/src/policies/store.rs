//! The policies of the cluster and what they select, and which of them have changed since they were last taken.
//!
//! Nothing is given out while a list that the policies depend on is incomplete. A new pod is not given out until it is released.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{KubernetesPolicy, ObjectLabels, Pod, PolicyPeer, SelectableNode};

use super::batch::PolicyBatch;
use super::budget::PolicyBudget;
use super::edge::EdgeLists;
use super::list::{VersionListing, WatchUpdate, WatchedList};
use super::object::ReducedPod;
use crate::edge::{AddressPool, EgressRule};
use crate::tables::{EdgeTables, ObjectDiagnostic, ObjectFindings};

/// A kind of object that must be up to date before a new pod is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PodDependency {
    Namespaces,
    NetworkPolicies,
    ClusterPolicies,
    EgressAddresses,
}

/// The cluster's known policies.
#[derive(Debug, Default)]
pub(crate) struct PolicyStore {
    namespaces: WatchedList<ObjectLabels>,
    network_policies: WatchedList<KubernetesPolicy>,
    /// The NetworkPolicies that exceed their budget. It is enforced once for each batch of changes.
    budget: PolicyBudget,
    cluster_policies: WatchedList<KubernetesPolicy>,
    /// The keys of the policies that select nodes.
    node_selectors: BTreeSet<String>,
    nodes: WatchedList<SelectableNode>,
    edge: EdgeLists,
    pods: WatchedList<ReducedPod>,
    /// The namespaces of the pods that are not released yet, by the pods' UIDs.
    waiting: BTreeMap<String, String>,
    /// The pods as last taken, by the UID that the kubelet uses.
    taken_pods: BTreeMap<String, Arc<Pod>>,
    may_pods_differ: bool,
    /// Goes up whenever the findings may have changed.
    revision: u64,
}

impl PolicyStore {
    pub(crate) fn update_namespaces(&mut self, update: WatchUpdate<ObjectLabels>) {
        self.namespaces.apply(update);
        self.revision += 1;
    }

    pub(crate) fn update_network_policies(&mut self, update: WatchUpdate<KubernetesPolicy>) {
        for (key, before) in self.network_policies.apply(update) {
            self.budget.count(&key, before.as_ref(), self.network_policies.value(&key));
        }
        self.revision += 1;
    }

    pub(crate) fn update_cluster_policies(&mut self, update: WatchUpdate<KubernetesPolicy>) {
        for (key, _) in self.cluster_policies.apply(update) {
            let rules = self.cluster_policies.value(&key).into_iter().flat_map(|policy| policy.egress.iter().flatten());
            if rules.flat_map(|rule| &rule.parties).any(|party| matches!(party, PolicyPeer::Nodes(_))) {
                self.node_selectors.insert(key);
            } else {
                self.node_selectors.remove(&key);
            }
        }
        self.revision += 1;
    }

    /// Whether a rule selects nodes, so that they must be watched.
    pub(crate) fn selects_nodes(&self) -> bool {
        !self.node_selectors.is_empty()
    }

    /// Applies an update about all nodes.
    pub(crate) fn update_nodes(&mut self, update: WatchUpdate<SelectableNode>) {
        self.nodes.apply(update);
        self.revision += 1;
    }

    /// Removes the nodes, which are no longer watched.
    pub(crate) fn forget_nodes(&mut self) {
        self.update_nodes(WatchUpdate::All(BTreeMap::new(), String::new()));
        self.nodes.is_complete = false;
    }

    pub(crate) fn update_pools(&mut self, update: WatchUpdate<AddressPool>) {
        self.edge.pools.apply(update);
        self.revision += 1;
    }

    pub(crate) fn update_egress(&mut self, update: WatchUpdate<EgressRule>) {
        self.edge.egress.apply(update);
        self.revision += 1;
    }

    /// The combined AddressPools and EgressAddresses, if any has changed since the last call.
    pub(crate) fn take_edge(&mut self) -> Option<EdgeTables> {
        self.edge.take()
    }

    /// Applies an update about this node's pods. Those of the first list need no release, so the other kinds must be listed after it.
    pub(crate) fn update_pods(&mut self, update: WatchUpdate<ReducedPod>) {
        let is_first_list = !self.pods.is_complete;
        for (key, before) in self.pods.apply(update) {
            self.may_pods_differ = true;
            let after = self.pods.value(&key);
            if before.as_ref().map(|it| &it.uid) == after.map(|it| &it.uid) || is_first_list {
                continue;
            }
            if let Some(before) = before {
                self.waiting.remove(&before.uid);
            }
            self.waiting.extend(after.map(|new| (new.uid.clone(), new.pod.namespace.clone())));
        }
        self.pods.changed.clear();
        self.revision += 1;
    }

    /// Whether this node's pods have been listed once.
    pub(crate) fn has_pods(&self) -> bool {
        self.pods.is_complete
    }

    /// The namespaces of the pods that wait to be released, by the pods' UIDs.
    pub(crate) fn waiting(&self) -> &BTreeMap<String, String> {
        &self.waiting
    }

    /// Whether the store has what a consistent read has shown, or something later.
    pub(crate) fn has_reached(&self, source: PodDependency, listing: &VersionListing) -> bool {
        match source {
            PodDependency::Namespaces => self.namespaces.has_reached(listing),
            PodDependency::NetworkPolicies => self.network_policies.has_reached(listing),
            PodDependency::ClusterPolicies => self.cluster_policies.has_reached(listing),
            PodDependency::EgressAddresses => self.edge.egress.has_reached(listing),
        }
    }

    /// Lets the pod with this UID into the tables.
    pub(crate) fn release(&mut self, uid: &str) {
        self.may_pods_differ |= self.waiting.remove(uid).is_some();
    }

    /// Whether everything that the policies depend on has been listed.
    pub(crate) fn is_complete(&self) -> bool {
        let has_policies = self.network_policies.is_complete && self.cluster_policies.is_complete;
        let has_nodes = self.nodes.is_complete || !self.selects_nodes();
        has_policies && has_nodes && self.edge.is_complete() && self.namespaces.is_complete && self.pods.is_complete
    }

    /// Takes the whole tables, the baseline for later differences. The caller has checked [`Self::is_complete`].
    pub(crate) fn take_whole(&mut self) -> PolicyBatch {
        self.enforce_budget();
        self.namespaces.mark_all_changed();
        self.nodes.mark_all_changed();
        self.network_policies.mark_all_changed();
        self.cluster_policies.mark_all_changed();
        self.taken_pods.clear();
        self.may_pods_differ = true;
        self.take_difference()
    }

    /// The changes since the tables or a difference were last taken.
    ///
    /// While a new policy waits for the nodes, so does everything else: the next change may remove the policy that it replaces.
    pub(crate) fn take_difference(&mut self) -> PolicyBatch {
        if !self.is_complete() {
            return PolicyBatch::default();
        }
        self.enforce_budget();
        let mut policies = self.network_policies.take_changed();
        for (key, policy) in &mut policies {
            *policy = policy.take().and_then(|policy| self.budget.limit(key, policy));
        }
        policies.extend(self.cluster_policies.take_changed());
        let (namespaces, nodes) = (self.namespaces.take_changed(), self.nodes.take_changed());
        PolicyBatch { namespaces, nodes, policies, pods: self.take_pods() }
    }

    /// Forgets what has changed. The next thing to take is then the whole tables.
    pub(crate) fn forget_changes(&mut self) {
        self.enforce_budget();
        self.namespaces.changed.clear();
        self.nodes.changed.clear();
        self.network_policies.changed.clear();
        self.cluster_policies.changed.clear();
    }

    /// A number that changes whenever the findings may have.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Adds the findings about the objects.
    pub(crate) fn add_findings(&self, findings: &mut ObjectFindings) {
        let cluster_policy = ("policy.networking.k8s.io/v1beta1", "ClusterNetworkPolicy");
        self.cluster_policies.add_diagnostics(findings, cluster_policy);
        let network_policy = ("networking.k8s.io/v1", "NetworkPolicy");
        for (key, isolates_namespace) in self.budget.degraded_policies() {
            if let Some(entry) = self.network_policies.entries.get(key) {
                findings.add(
                    network_policy,
                    key,
                    entry.uid.as_deref(),
                    &ObjectDiagnostic::OverBudget { isolates_namespace },
                );
            }
        }
        self.network_policies.add_diagnostics(findings, network_policy);
        self.edge.add_findings(findings);
        self.namespaces.add_diagnostics(findings, ("v1", "Namespace"));
        self.nodes.add_diagnostics(findings, ("v1", "Node"));
        self.pods.add_diagnostics(findings, ("v1", "Pod"));
    }

    fn enforce_budget(&mut self) {
        self.revision += u64::from(self.budget.enforce(&mut self.network_policies));
    }

    fn take_pods(&mut self) -> Vec<(String, Option<Arc<Pod>>)> {
        if !std::mem::take(&mut self.may_pods_differ) {
            return Vec::new();
        }
        let mut claimants: Vec<_> = self.pods.values().map(|(_, own)| own).collect();
        // Anybody who can create pods can write a mirror's annotation. It must not give another pod new labels.
        claimants.sort_by(|a, b| (a.mirrors.is_some(), &a.created).cmp(&(b.mirrors.is_some(), &b.created)));
        let mut owners = BTreeMap::new();
        for own in claimants {
            owners.entry(own.mirrors.as_ref().unwrap_or(&own.uid)).or_insert(own);
        }
        let current = owners.into_iter().filter(|(_, own)| !self.waiting.contains_key(&own.uid));
        let current = current.map(|(uid, own)| (uid.clone(), Arc::clone(&own.pod))).collect();
        let before = std::mem::replace(&mut self.taken_pods, current);
        let removed = before.keys().filter(|uid| !self.taken_pods.contains_key(*uid)).map(|uid| (uid.clone(), None));
        let changed = self.taken_pods.iter().filter(|(uid, pod)| before.get(*uid) != Some(*pod));
        removed.chain(changed.map(|(uid, pod)| (uid.clone(), Some(Arc::clone(pod))))).collect()
    }
}
