//! The part of the cluster's exposure that only one host knows. It travels between hosts as JSON.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::{EntryPoint, EntryPointKind, PublishedPort, UnansweredHost};
use overlay_plumbing::tables::external_ports::ExternalPorts;
use overlay_routing::policy::stored::policy_hash;
use overlay_wire::Prefix;
use overlay_wire::policy::PolicySet;
use serde::{Deserialize, Serialize};

/// The ports, peers and listeners of one host.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct HostExposure {
    /// The entry points at its ports and listeners, as it has judged them itself.
    pub(crate) ways: Vec<EntryPoint>,
    pub(crate) published: Vec<PublishedPort>,
    /// Its NodePorts and the addresses of load balancers.
    pub(crate) service_ports: Vec<ForwardedPort>,
    /// The ports at which its own programs serve instances.
    pub(crate) registered: Vec<SocketAddr>,
    /// The ports at which the daemon serves its containers, each with its protocol.
    pub(crate) servers: Vec<(u8, u16)>,
    pub(crate) peers: Vec<PeerRanges>,
    pub(crate) trusted_sources: Vec<Prefix>,
    pub(crate) trusted_interfaces: Vec<String>,
    /// Its addresses outside the overlay.
    pub(crate) addresses: Vec<IpAddr>,
    /// The [`fingerprint`] of its policy.
    pub(crate) policy: u64,
    pub(crate) has_network_policies: bool,
    /// Whether it is a node of Kubernetes.
    pub(crate) is_node: bool,
}

/// A port outside the overlay that leads to containers or other servers.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ForwardedPort {
    pub(crate) kind: EntryPointKind,
    /// An unspecified address stands for all of the host's. The port is 0 for a service that has none yet.
    pub(crate) at: SocketAddr,
    pub(crate) protocol: u8,
    /// The service behind it; empty for a published port.
    pub(crate) label: String,
    pub(crate) targets: Vec<SocketAddr>,
    /// The clients that the kernel admits; `None` for all.
    pub(crate) sources: Option<Vec<Prefix>>,
    /// The address that the targets see in place of the client's.
    pub(crate) mask: Option<IpAddr>,
    /// The setting or owner that opened it, as the report shows it.
    pub(crate) key: String,
}

impl ForwardedPort {
    pub(crate) fn admits(&self, client: IpAddr) -> bool {
        self.sources.as_ref().is_none_or(|ranges| ranges.iter().any(|range| range.contains(client)))
    }
}

/// A foreign peer and the addresses that it may send from.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct PeerRanges {
    pub(crate) name: String,
    pub(crate) prefixes: Vec<Prefix>,
    /// Whether it speaks GRE or IPIP.
    pub(crate) is_plain: bool,
}

/// The ports that a host's kernel leads elsewhere.
#[derive(Debug, Clone, Default)]
pub struct KernelPorts {
    /// The published ones.
    pub published: Vec<PublishedPort>,
    /// The external ports of services: NodePorts and external addresses.
    pub entrances: Arc<ExternalPorts>,
    /// Those of the daemon's servers for containers, each with its protocol.
    pub servers: Vec<(u8, u16)>,
}

/// The reports of all hosts.
#[derive(Debug, Clone, Default)]
pub struct ExposureReports {
    pub(crate) answered: BTreeMap<String, HostExposure>,
    pub(crate) unanswered: Vec<UnansweredHost>,
}

impl ExposureReports {
    /// Adds a host's report, or the reason why there is none.
    pub fn insert(&mut self, host: String, report: Result<HostExposure, String>) {
        match report {
            Ok(mut report) => {
                // A host speaks only for itself.
                for entry_point in report.ways.iter_mut().filter(|entry_point| {
                    !matches!(entry_point.kind, EntryPointKind::NodePort | EntryPointKind::Balancer)
                }) {
                    entry_point.hosts = vec![host.clone()];
                }
                self.answered.insert(host, report);
            }
            Err(why) => {
                let at = self.unanswered.partition_point(|other| other.host < host);
                self.unanswered.insert(at, UnansweredHost { host, why });
            }
        }
    }
}

/// Hashes a policy. Hosts compare the result.
pub(crate) fn fingerprint(policy: &PolicySet) -> u64 {
    policy_hash(&policy.to_string()).into_iter().take(8).fold(0, |hash, byte| hash << 8 | u64::from(byte))
}
