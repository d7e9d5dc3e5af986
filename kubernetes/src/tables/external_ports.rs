//! The Service that has each NodePort, and each port of an external address.
//!
//! The API server keeps NodePorts apart, but anybody may write any address into `externalIPs`. Services may share an address
//! if their ports differ. Of two that want the same, the one that got it from its load balancer keeps it, or else the older.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_wire::kubernetes::{KubernetesPort, Service, ServiceProtocol};

use super::reduce::{ObjectRecord, ReducedService};

/// A port at which clients outside the cluster reach a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ExternalServicePort {
    /// Absent for a NodePort.
    address: Option<IpAddr>,
    protocol: ServiceProtocol,
    port: u16,
}

impl ExternalServicePort {
    pub(super) fn node_port(port: &KubernetesPort) -> Self {
        Self { address: None, protocol: port.protocol, port: port.port }
    }

    pub(super) fn health_port(port: u16) -> Self {
        Self { address: None, protocol: ServiceProtocol::Tcp, port }
    }

    /// Every port of a Service at one of its external addresses.
    pub(super) fn all_at(address: IpAddr, service: &Service) -> impl Iterator<Item = Self> {
        service.ports.iter().map(move |port| Self { address: Some(address), ..Self::node_port(port) })
    }

    /// Describes what a Service loses with it. The tables have no way to leave out a single port of an address.
    pub(super) fn describe_loss(self) -> String {
        self.address.map_or_else(|| self.to_string(), |address| address.to_string())
    }
}

impl fmt::Display for ExternalServicePort {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol.name();
        match self.address {
            Some(address) => write!(out, "{}/{protocol}", SocketAddr::new(address, self.port)),
            None => write!(out, "NodePort {}/{protocol}", self.port),
        }
    }
}

/// The lowest rank wins: whether the Service has the port from `externalIPs`, then its creation time.
type ClaimRank = (bool, i64);

/// The external ports that Services want, each with the Service's rank and key.
#[derive(Debug, Default)]
pub(super) struct ExternalPortClaims(BTreeSet<(ExternalServicePort, ClaimRank, Arc<str>)>);

impl ExternalPortClaims {
    /// Replaces what one Service wants. Returns the keys of the Services that may have won or lost something by that.
    pub(super) fn replace(
        &mut self,
        key: &str,
        before: Option<&ObjectRecord<ReducedService>>,
        after: Option<&ObjectRecord<ReducedService>>,
    ) -> BTreeSet<String> {
        let (key, before, after) = (Arc::<str>::from(key), requested_ports(before), requested_ports(after));
        let owners = |all: &Self| -> BTreeSet<String> {
            before
                .iter()
                .chain(&after)
                .filter_map(|(external_port, _)| all.owner(*external_port))
                .map(str::to_owned)
                .collect()
        };
        let mut concerned = owners(self);
        for (external_port, rank) in &before {
            self.0.remove(&(*external_port, *rank, Arc::clone(&key)));
        }
        self.0.extend(after.iter().map(|(external_port, rank)| (*external_port, *rank, Arc::clone(&key))));
        concerned.extend(owners(self));
        concerned
    }

    /// The key of the Service that has an external port.
    pub(super) fn owner(&self, external_port: ExternalServicePort) -> Option<&str> {
        let (found, _, key) = self.0.range((external_port, (false, i64::MIN), Arc::default())..).next()?;
        (*found == external_port).then_some(&**key)
    }
}

fn requested_ports(record: Option<&ObjectRecord<ReducedService>>) -> Vec<(ExternalServicePort, ClaimRank)> {
    let Some(ObjectRecord { created_s, value: Some(service), .. }) = record else { return Vec::new() };
    let (mut assigned, mut chosen) =
        (Vec::from_iter(service.health_port.map(ExternalServicePort::health_port)), Vec::new());
    if let Some(external) = &service.entry.external {
        let all_at = |address: &IpAddr| ExternalServicePort::all_at(*address, &service.entry);
        assigned.extend(external.node_ports.iter().map(ExternalServicePort::node_port));
        assigned.extend(external.balancer_addresses.iter().flat_map(all_at));
        chosen.extend(external.addresses.iter().flat_map(all_at));
    }
    let assigned = assigned.into_iter().map(|external_port| (external_port, (false, *created_s)));
    assigned.chain(chosen.into_iter().map(|external_port| (external_port, (true, *created_s)))).collect()
}
