//! Trying a change of Kubernetes' network policies on the flows that one node has seen.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::kubernetes::policy::{KubernetesPolicy, SelectableNode};
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The change to try.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunRequest {
    /// Each replaces the policy with its key, and `None` removes it. They count as enforced even if they are on audit.
    pub policies: BTreeMap<String, Option<KubernetesPolicy>>,
    /// The nodes that they select. A daemon that knows the nodes already uses its own table.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub nodes: BTreeMap<String, SelectableNode>,
}

/// The effect of a change on the flows of one node.
///
/// The numbers are connections. One between two nodes counts only on its source's node, so the numbers of all nodes can be added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunResult {
    /// The start of the node's history. The history is in memory, so a restart of overlayd empties it.
    pub watching_since: Timestamp,
    /// How far back the history reaches; an hour at most.
    pub watched_seconds: u64,
    /// The flows that are affected. A flow between two nodes is in the answers of both.
    pub flows: Vec<DryRunFlow>,
    /// Flows whose outcome is unchanged.
    pub unchanged: u64,
    /// Flows that the overlay's own rules decide, whatever the policies say.
    pub decided_by_rules: u64,
    /// Flows that cannot be judged, because the pod at the other end never became known.
    pub unknown_pods: u64,
    /// Flows that the history had no room for, whichever node their source is on.
    pub not_remembered: u64,
    /// Flows that are affected but did not fit into `flows`, whichever node their source is on.
    pub not_listed: u64,
}

/// The effect of a change on a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum DryRunEffect {
    /// It passes now, and would not.
    Forbidden,
    /// It does not pass now, and would.
    Allowed,
}

/// Connections between two workloads that a change affects alike.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DryRunFlow {
    /// The effect on them.
    pub effect: DryRunEffect,
    /// `NAMESPACE/POD`, a pattern such as `shop/web-*` for the pods of a controller, or an address.
    pub from: String,
    /// The same for the destination.
    pub to: String,
    /// Protocol and destination port, as in `tcp/80` or `icmp`.
    pub port: String,
    /// The source and destination of the latest connection.
    pub addresses: (IpAddr, IpAddr),
    /// The domain names under which the source knew the destination.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// Connections opened by pods of this node. For a denied flow, each attempt counts.
    pub sent: u64,
    /// Connections opened to pods of this node.
    pub received: u64,
    /// The time since the latest was seen.
    pub idle_seconds: u64,
    /// The policy and rule that would decide.
    pub why: String,
}
