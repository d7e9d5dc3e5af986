//! The membership layer: the values set by `init` or `join`, which the daemon stores and applies beneath the file.
//!
//! The host's name and prefixes, the cluster and its pool come only from the membership, and a file that also sets them
//! is rejected. Everything else here is a cluster default that the file may override.

use overlay_wire::policy::DefaultPolicy;
use overlay_wire::{Encapsulation, Prefix};

/// The values that a membership sets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MembershipLayer {
    /// The file that it is stored in, which identifies it in problems and origins.
    pub place: String,
    /// The host's name in its certificate.
    pub name: String,
    /// The host's own prefixes.
    pub prefixes: Vec<Prefix>,
    /// Whether its certificate makes the host a node of a Kubernetes cluster.
    pub is_kubernetes_node: bool,
    /// The cluster's name.
    pub cluster: String,
    /// The cluster's pool.
    pub pool: Vec<Prefix>,
    /// The default encapsulation for peers that specify none.
    pub encapsulation: Option<Encapsulation>,
    /// Underlay prefixes inside which unencrypted encapsulations are acceptable.
    pub trusted_underlay: Vec<Prefix>,
    /// The UDP port.
    pub listen_port: Option<u16>,
    /// The action for packets that no rule matches.
    pub policy: Option<DefaultPolicy>,
}
