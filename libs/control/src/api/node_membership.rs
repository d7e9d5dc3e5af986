//! Membership in a Kubernetes cluster: the loan of the issuer's state to a daemon, and a node's own membership.
//!
//! The issuer's pod keeps the state in a Secret. It sends [`NodeMembershipRequest::Lend`] until the answer is `Lent`, and then
//! [`NodeMembershipRequest::Poll`] for as long as it lives. Whenever an answer is `Save`, it writes that state to the Secret first.
//! The daemon commits a change once a poll confirms it, and forgets the state when a confirmation or the polls stay away.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

use super::error::ApiError;
use super::secret::SecretText;

/// A Node object as a certificate describes it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertifiedNode {
    /// Its name as a host.
    pub name: String,
    /// The value of its node label, which is derived from its UID.
    pub label: String,
    /// Its podCIDRs, in ascending order.
    pub subnets: Vec<Prefix>,
}

/// The state that the issuer's pod lends to the daemon of its node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuerStateLoan {
    /// Chosen at random for each loan.
    pub session: u64,
    /// The issuer's state, in base64.
    pub state: SecretText,
    /// The node that the daemon runs on.
    pub node: CertifiedNode,
    /// That node's addresses.
    pub addresses: Vec<IpAddr>,
    /// Some other nodes by their names as hosts, with their addresses. Gossip starts with them.
    pub seeds: Vec<(String, Vec<IpAddr>)>,
}

/// A member and where to find it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberContact {
    /// Its signed certificate, in base64.
    pub certificate: String,
    /// Its endpoints.
    pub endpoints: Vec<SocketAddr>,
}

/// Membership requests from `overlay-kubernetes`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeMembershipRequest {
    /// Makes the state of a new cluster's issuer. The daemon keeps nothing of it. Answer: `Save`.
    Found {
        /// The ranges that Kubernetes takes podCIDRs from.
        pod_ranges: Vec<Prefix>,
        /// The ranges for members outside the cluster.
        outside_pool: Vec<Prefix>,
    },
    /// The pod ranges that a state was created with. The daemon keeps nothing of it. Answer: `PodRanges`.
    PodRanges {
        /// The issuer's state, in base64.
        state: SecretText,
    },
    /// Lends the state. Answer: `Lent`; or `Save` or `Pending`, after which it must be sent again.
    Lend(Box<IssuerStateLoan>),
    /// Keeps the loan alive and waits a moment for a change. Answer: `Save` or `Pending`.
    Poll {
        /// The loan's session.
        session: u64,
        /// The number of the last state that was written to the Secret; 0 before the first.
        saved: u64,
    },
    /// The nodes in the ledger. Answer: `LedgerInfo`.
    Ledger,
    /// Admits a node whose Node object has been checked. Answer: `Member` or `Invitation`.
    Admit {
        /// The node.
        node: CertifiedNode,
        /// The host id under which it is a member now, if it is one.
        host: Option<HostId>,
    },
    /// Revokes nodes and frees their names and subnets. Answer: `Done`.
    Remove {
        /// Their host ids.
        hosts: Vec<HostId>,
    },
    /// Makes exactly these nodes gateways. Answer: `Done`.
    Gateways {
        /// Their host ids.
        hosts: Vec<HostId>,
        /// The Service ranges.
        ranges: Vec<Prefix>,
        /// The cluster's DNS domain.
        domain: String,
        /// The address of the cluster's DNS Service.
        dns: Option<IpAddr>,
    },
    /// This host's membership. Answer: `Standing`.
    Standing {
        /// The host that the caller believes to be the issuer.
        issuer: Option<HostId>,
    },
    /// Joins as a node. A revoked identity is discarded, so that the next attempt has a new one. Answer: `Done`.
    Join {
        /// The node's token.
        token: SecretText,
    },
    /// Gives up a node's membership in order to join again. Answer: `Done`.
    Leave {
        /// The host id that should leave. If this host has another one by now, nothing happens.
        host: HostId,
        /// The subnets of the next membership. If they are the present ones, pods keep their links and addresses.
        subnets: Vec<Prefix>,
    },
    /// Tells gossip where a member is. Answer: `Done`.
    Introduce(MemberContact),
}

/// A node in the ledger.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerNode {
    /// Its host id.
    pub host: HostId,
    /// The node as its certificate describes it.
    pub node: CertifiedNode,
    /// Whether it is a gateway.
    pub is_gateway: bool,
}

/// The issuer's record of the cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerInfo {
    /// The issuer's host id.
    pub issuer: HostId,
    /// The ids of the trusted authorities: two during a rotation, otherwise one.
    pub authorities: Vec<String>,
    /// The nodes that are not revoked.
    pub nodes: Vec<LedgerNode>,
}

/// A host's membership.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeMembershipStatus {
    /// Not a member of any cluster.
    Standby,
    /// A member of the named cluster, but not as a node.
    Foreign(String),
    /// A node of a Kubernetes cluster.
    Node(Box<NodeMembership>),
}

/// The membership of a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeMembership {
    /// Its host id.
    pub host: HostId,
    /// The node as its certificate describes it.
    pub node: CertifiedNode,
    /// The ids of the authorities that it trusts.
    pub authorities: Vec<String>,
    /// Whether it knows that it is revoked.
    pub is_revoked: bool,
    /// Whether it is the issuer that was asked about, or that issuer answers it.
    pub reaches_issuer: bool,
    /// Why the daemon cannot run as a member.
    pub failure: Option<ApiError>,
}

/// The answers to [`NodeMembershipRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeMembershipResponse {
    /// It is done.
    Done,
    /// Nothing yet; ask again.
    Pending,
    /// A state to write to the Secret.
    Save {
        /// The number that the next poll confirms.
        number: u64,
        /// The state, in base64.
        state: SecretText,
    },
    /// The ranges that podCIDRs must lie in.
    PodRanges(Vec<Prefix>),
    /// The daemon is the issuer.
    Lent,
    /// The nodes in the ledger.
    Ledger(LedgerInfo),
    /// The host is that node's member already. The contact is the issuer's.
    Member(MemberContact),
    /// A token for the node.
    Invitation(SecretText),
    /// This host's membership.
    Standing(NodeMembershipStatus),
}
