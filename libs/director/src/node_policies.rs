//! The network policies of this node, compiled, together with the pods that came with them.

use std::sync::Arc;

use overlay_dataplane::policy::pod_policy::NetworkPolicySet;
use overlay_plumbing::lease::PodClaim;
use overlay_wire::kubernetes::pod_name_label;
use overlay_wire::kubernetes::policy::{Pod, PolicyTables};

/// One state of the tables' policy part. A pod is never seen with older policies than those that it was sent with.
#[derive(Debug, Clone, Default)]
pub struct NodePolicies {
    /// Absent unless the node enforces policies.
    pub tables: Option<Arc<PolicyTables>>,
    /// The policies of `tables`.
    pub compiled: Arc<NetworkPolicySet>,
    /// Whether the agent has sent tables in this run, or had switched policies off before. Until then there may be policies that this
    /// node does not know.
    pub is_current: bool,
    /// Whether this run began with the file of a release that did not know policies.
    pub is_upgrade: bool,
}

impl NodePolicies {
    /// The state with other tables. It compiles only if policies, namespaces or nodes differ.
    #[must_use]
    pub fn with_tables(&self, tables: Option<Arc<PolicyTables>>) -> Self {
        let compiled = match (self.tables.as_deref(), tables.as_deref()) {
            (Some(old), Some(new))
                if (&old.policies, &old.namespaces, &old.nodes) == (&new.policies, &new.namespaces, &new.nodes) =>
            {
                Arc::clone(&self.compiled)
            }
            (_, new) => Arc::new(new.map(NetworkPolicySet::compile).unwrap_or_default()),
        };
        Self { tables, compiled, ..*self }
    }

    /// The pod that an endpoint is for, with its UID. An endpoint that has a UID never gets another pod of the same name.
    #[must_use]
    pub fn find(&self, claim: &PodClaim) -> Option<(&String, &Arc<Pod>)> {
        let pods = &self.tables.as_ref()?.pods;
        match &claim.uid {
            Some(uid) => pods.get_key_value(uid),
            None => pods
                .iter()
                .find(|(_, pod)| pod.namespace == claim.namespace && pod_name_label(&pod.name) == claim.name_label),
        }
    }

    /// Whether the policies can be applied to a pod: its namespace is known, or there are none.
    #[must_use]
    pub(crate) fn can_judge(&self, pod: &Pod) -> bool {
        self.compiled.is_empty() || self.tables.as_ref().is_some_and(|it| it.namespaces.contains_key(&pod.namespace))
    }

    /// Whether the agent has switched policies off.
    #[must_use]
    pub(crate) fn are_off(&self) -> bool {
        self.is_current && self.tables.is_none()
    }

    /// Whether a pod can be attached now. Restored tables do not do: policies may have changed while the node was down.
    #[must_use]
    pub fn admits(&self, claim: &PodClaim) -> bool {
        self.are_off() || self.is_current && self.find(claim).is_some_and(|(_, pod)| self.can_judge(pod))
    }
}
