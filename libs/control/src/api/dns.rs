//! Container names and the DNS server.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;

requests! {
    /// Requests about names.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum DnsRequest, mod calls {
        /// How the server of this host is.
        Status => changes: false; answer: DnsStatus,
        /// Gives an endpoint of this host these names instead of those it had; they end with it.
        SetNames {
            /// The endpoint.
            endpoint: String,
            /// Its names, in any case.
            names: Vec<String>,
        } => changes: true; answer: Done,
        /// Forwards an endpoint's queries for outside names to these servers instead of the host's.
        SetServers {
            /// The endpoint.
            endpoint: String,
            /// The servers.
            servers: Vec<IpAddr>,
        } => changes: true; answer: Done,
        /// The status, from a daemon that answers queries on behalf of containers.
        RelayStatus => changes: false; answer: DnsStatus,
    }
}

/// The status of a host's DNS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsStatus {
    /// Whether it answers.
    pub enabled: bool,
    /// The domain of hosts and containers.
    pub domain: String,
    /// The domain of the Kubernetes cluster that this host is a member of; its names are passed on to the cluster's DNS.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_domain: Option<String>,
    /// The addresses that containers and this host query, on port 53.
    pub servers: Vec<IpAddr>,
    /// The upstream servers for all other names.
    pub forward: Vec<IpAddr>,
    /// Names of hosts known here.
    pub hosts: u64,
    /// Names of containers known here.
    pub containers: u64,
    /// Queries answered locally, since the start.
    pub answered: u64,
    /// Queries passed on, since the start.
    pub forwarded: u64,
    /// Queries refused since the start, because of their rate, their sender, or too many concurrent queries.
    pub refused: u64,
    /// Whether the policy judges queries, so that no query of a container may get round this server.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_domain_rules: bool,
    /// The addresses of this host's containers whose queries may, because the policy refuses none of them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unjudged: Vec<IpAddr>,
}

impl DnsStatus {
    /// Returns the search domain for containers, which has the names of the client's own networks.
    #[must_use]
    pub fn search_domain(&self) -> String {
        format!("near.{}", self.domain)
    }
}
