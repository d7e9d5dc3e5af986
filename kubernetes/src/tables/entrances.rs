//! Which Service has each NodePort, and each port of an external address.
//!
//! The API server keeps NodePorts apart, but anybody may write any address into `externalIPs`. Services may share an address
//! if their ports differ. Of two that want the same, the older keeps it.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_wire::kubernetes::{Port, Service};
use overlay_wire::service::PortProtocol;

use super::reduce::{Record, ReducedService};

/// A port at which clients outside the cluster reach a Service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entrance {
    /// Absent for a NodePort.
    address: Option<IpAddr>,
    protocol: PortProtocol,
    port: u16,
}

impl Entrance {
    pub(super) fn node_port(port: &Port) -> Self {
        Self { address: None, protocol: port.protocol, port: port.port }
    }

    pub(super) fn health_port(port: u16) -> Self {
        Self { address: None, protocol: PortProtocol::Tcp, port }
    }

    /// Every port of a Service at one of its external addresses.
    pub(super) fn all_at(address: IpAddr, service: &Service) -> impl Iterator<Item = Self> {
        service.ports.iter().map(move |port| Self { address: Some(address), ..Self::node_port(port) })
    }

    /// What a Service loses with it. The tables have no way to leave out a single port of an address.
    pub(super) fn loss(self) -> String {
        self.address.map_or_else(|| self.to_string(), |address| address.to_string())
    }
}

impl fmt::Display for Entrance {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = self.protocol.name();
        match self.address {
            Some(address) => write!(out, "{}/{protocol}", SocketAddr::new(address, self.port)),
            None => write!(out, "NodePort {}/{protocol}", self.port),
        }
    }
}

/// The entrances that Services want, each with the Service's creation time and key.
#[derive(Debug, Default)]
pub(super) struct Entrances(BTreeSet<(Entrance, i64, Arc<str>)>);

impl Entrances {
    /// Replaces what one Service wants. Returns the keys of the Services that may have won or lost something by that.
    pub(super) fn replace(
        &mut self,
        key: &str,
        before: Option<&Record<ReducedService>>,
        after: Option<&Record<ReducedService>>,
    ) -> BTreeSet<String> {
        let (key, before, after) = (Arc::<str>::from(key), wanted(before), wanted(after));
        let owners = |all: &Self| -> BTreeSet<String> {
            before.iter().chain(&after).filter_map(|(entrance, _)| all.owner(*entrance)).map(str::to_owned).collect()
        };
        let mut concerned = owners(self);
        for (entrance, created_s) in &before {
            self.0.remove(&(*entrance, *created_s, Arc::clone(&key)));
        }
        self.0.extend(after.iter().map(|(entrance, created_s)| (*entrance, *created_s, Arc::clone(&key))));
        concerned.extend(owners(self));
        concerned
    }

    /// The key of the oldest Service that wants an entrance.
    pub(super) fn owner(&self, entrance: Entrance) -> Option<&str> {
        let (found, _, key) = self.0.range((entrance, i64::MIN, Arc::default())..).next()?;
        (*found == entrance).then_some(&**key)
    }
}

fn wanted(record: Option<&Record<ReducedService>>) -> Vec<(Entrance, i64)> {
    let Some(Record { created_s, value: Some(service), .. }) = record else { return Vec::new() };
    let mut all = Vec::from_iter(service.health_port.map(Entrance::health_port));
    if let Some(external) = &service.entry.external {
        all.extend(external.node_ports.iter().map(Entrance::node_port));
        let addresses = external.addresses.iter().chain(&external.balancer_addresses);
        all.extend(addresses.flat_map(|address| Entrance::all_at(*address, &service.entry)));
    }
    all.into_iter().map(|entrance| (entrance, *created_s)).collect()
}
