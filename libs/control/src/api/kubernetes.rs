//! Kubernetes: the tables that `overlay-kubernetes` hands to the daemon of its node, and its problems and metrics.
//!
//! That program is the *agent* on every node. It also runs as the *issuer*, which admits nodes as members of the overlay.
//!
//! The tables come whole, as chunks numbered from 0, and are applied by the last chunk. Differences continue the
//! numbering. A message out of sequence is refused with `CONFLICT`, as is any difference after a restart of the daemon. The
//! sender then begins a new session. Until its last chunk arrives, the tables from before stay active.

use std::collections::BTreeMap;
use std::fmt;

use overlay_wire::Prefix;
use overlay_wire::kubernetes::{SyncPosition, TableChanges};
use serde::{Deserialize, Serialize};

use super::Problem;
use super::answer::Done;
use super::dry_run::{DryRunRequest, DryRunResult};
use super::request_table::requests;
use crate::time::Timestamp;

requests! {
    /// Requests about Kubernetes.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum KubernetesRequest, mod calls {
        /// A chunk of the whole tables. The last chunk is answered once the tables are active.
        Piece {
            /// Its place in the sequence.
            position: SyncPosition,
            /// The entries that it adds.
            changes: TableChanges,
            /// Whether it completes the tables.
            is_last: bool,
        } => changes: true; answer: Done,
        /// A change to the active tables. It is answered once it is active.
        Difference {
            /// Its place in the sequence.
            position: SyncPosition,
            /// The changed entries.
            changes: TableChanges,
        } => changes: true; answer: Done,
        /// Replaces the problems that `status` shows for the sender. It is sent every few seconds, also when there are none,
        /// and the daemon reports a sender that has been silent for 30 seconds.
        Report {
            /// The current problems.
            problems: Vec<Problem>,
            /// The mode of the kube-proxy that runs on this node, if one does.
            #[serde(default)]
            kube_proxy: Option<KubeProxyMode>,
        } => changes: true; answer: KubernetesStatus,
        /// Replaces the metrics of the agent or the issuer on the daemon's metrics endpoint. They stay there for 30 seconds.
        Figures(metrics: ProgramMetrics) => changes: true; answer: Done,
        /// The active tables.
        Status => changes: false; answer: KubernetesStatus,
        /// A dry run: judges the flows of the last hour under changed policies.
        Try(request: DryRunRequest) => changes: false; answer: DryRunResult,
    }
}

/// The Kubernetes tables that are active on a host. On a host that is not a node they are empty.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubernetesStatus {
    /// The last message that was applied; absent if there was none since the daemon started.
    pub position: Option<SyncPosition>,
    /// When the tables last changed.
    pub changed: Option<Timestamp>,
    /// The ranges that ClusterIPs come from.
    pub service_ranges: Vec<Prefix>,
    /// How many Services there are.
    pub services: u64,
    /// How many endpoints they have.
    pub endpoints: u64,
    /// The names of the nodes that translate Service addresses for members outside the cluster.
    pub gateways: Vec<String>,
    /// The ranges that pods and other containers get their addresses from.
    #[serde(default)]
    pub pool: Vec<Prefix>,
    /// The handler of each kind of traffic for Services; absent on a host that is not a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_traffic: Option<ServiceTraffic>,
    /// The network policies; absent on a host that is not a node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policies: Option<NetworkPolicyStatus>,
    /// The id of the pod that the daemon runs in. During a rollout a node has two, and each agent supplies only its own.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pod: Option<String>,
}

/// The metrics of the agent or the issuer. Neither has a port of its own, which two pods of one node would contend for.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProgramMetrics {
    /// Its requests to the API server so far, by verb.
    pub requests: BTreeMap<String, u64>,
    /// How many requests got no answer, or one that says that the server is failing or overloaded.
    pub failures: u64,
    /// How many problems it has.
    pub problems: u64,
    /// The issuer's own metrics; absent from the agent's.
    pub issuer: Option<IssuerMetrics>,
}

/// The state of the cluster, as the issuer sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IssuerMetrics {
    /// Whether it can admit nodes.
    pub is_admitting: bool,
    /// How many Nodes have the condition `NetworkUnavailable`.
    pub unavailable_nodes: u64,
    /// How many Services wait for an address.
    pub waiting_services: u64,
    /// The used and the free addresses of each AddressPool.
    pub pools: BTreeMap<String, (u64, u64)>,
}

/// The network policies of a node, and the pods that it knows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkPolicyStatus {
    /// Whether the node enforces them.
    pub enforced: bool,
    /// How many NetworkPolicies there are.
    pub network_policies: u64,
    /// How many ClusterNetworkPolicies there are.
    pub cluster_network_policies: u64,
    /// How many of both kinds are in audit mode.
    pub audited: u64,
    /// How many pods of this node are attached and have labels.
    pub own_pods: u64,
    /// How many pods of this node are cut off until their labels are known.
    pub awaited_pods: u64,
    /// How many pods of other nodes are known. A node learns of a pod when a flow needs it.
    pub remote_pods: u64,
}

/// The handler of each kind of traffic for Services on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceTraffic {
    /// Traffic from pods to ClusterIPs.
    pub pods: TrafficHandler,
    /// Traffic from the node itself and its hostNetwork pods.
    pub node: TrafficHandler,
    /// Traffic that arrives for NodePorts, `externalIPs` and load balancer addresses.
    pub outside: TrafficHandler,
    /// The health checks of load balancers.
    pub health_checks: TrafficHandler,
    /// Absent if kube-proxy neither runs nor has rules in the kernel.
    pub kube_proxy: Option<KubeProxy>,
}

/// A program that handles traffic for Services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TrafficHandler {
    /// The overlay.
    Overlayd,
    /// kube-proxy, or the rules that it has left.
    KubeProxy,
}

/// The state of kube-proxy on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct KubeProxy {
    /// Its mode.
    pub mode: KubeProxyMode,
    /// Whether it runs.
    pub running: bool,
    /// Whether its rules are in the kernel. They outlast it.
    pub has_rules: bool,
}

/// How kube-proxy programs the kernel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KubeProxyMode {
    /// With iptables, old or new.
    Iptables,
    /// With nft tables of its own.
    Nftables,
    /// With IPVS, which the overlay does not support.
    Ipvs,
    /// It does not say, or names a mode that this release does not know.
    #[serde(other)]
    Unknown,
}

impl fmt::Display for KubeProxyMode {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Iptables => "iptables",
            Self::Nftables => "nftables",
            Self::Ipvs => "ipvs",
            Self::Unknown => "unknown",
        })
    }
}
