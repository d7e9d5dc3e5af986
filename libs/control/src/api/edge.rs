//! Edge addresses: the public addresses of services, and egress rules.

use std::net::IpAddr;

use overlay_wire::edge::{EdgePurpose, EgressSpec};
use serde::{Deserialize, Serialize};

use super::request_table::requests;

requests! {
    /// Requests about edge addresses.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum EdgeRequest, mod calls {
        /// All addresses and egress rules.
        List => changes: false; answer: EdgeReport,
    }
}

/// This host's part in an edge address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LocalEdgeRole {
    /// It announces the address.
    Announcing,
    /// It would take the address over.
    Standby,
    /// It has found that another machine uses the address.
    Blocked,
    /// It cannot or may not announce the address.
    NotACandidate,
}

impl LocalEdgeRole {
    /// All four.
    pub const ALL: [Self; 4] = [Self::Announcing, Self::Standby, Self::Blocked, Self::NotACandidate];

    /// Its name in JSON and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Announcing => "announcing",
            Self::Standby => "standby",
            Self::Blocked => "blocked",
            Self::NotACandidate => "not_a_candidate",
        }
    }
}

/// One edge address, as this host sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeAddress {
    /// The address.
    pub address: IpAddr,
    /// Its purpose.
    pub purpose: EdgePurpose,
    /// The service or the rule that has it.
    pub name: String,
    /// The host that announces it.
    pub announcer: Option<String>,
    /// The first hosts that would take it over, in their order.
    pub standbys: Vec<String>,
    /// This host's part.
    pub here: LocalEdgeRole,
    /// Why nobody announces it, or else why this host is not a candidate, or else this host's interface for it.
    pub note: String,
}

/// An egress rule.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EgressInfo {
    /// Its name.
    pub name: String,
    /// The labels of the containers that it chooses; absent for an EgressAddress of Kubernetes.
    pub labels: Option<std::collections::BTreeMap<String, String>>,
    /// The exit that their traffic uses.
    #[serde(flatten)]
    pub exit: EgressSpec,
    /// The addresses of this host's containers that it chooses.
    pub chosen: Vec<IpAddr>,
}

/// Everything about edge addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EdgeReport {
    /// The addresses, ascending.
    pub addresses: Vec<EdgeAddress>,
    /// The egress rules, in evaluation order.
    pub egress: Vec<EgressInfo>,
}
