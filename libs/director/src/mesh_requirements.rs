//! The things that the mesh needs from the packet path.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::MeshRunState;
use overlay_dataplane::service::{MeshFrontend, MeshTable};
use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};

/// The requirements of the mesh on this host. A restarted daemon goes by them until it has heard from the members.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshRequirements {
    /// The state of the proxy.
    pub run: MeshRunState,
    /// The addresses at which it gets new connections.
    pub serving: Vec<IpAddr>,
    /// Its addresses, and those of a proxy that only finishes its connections.
    pub proxies: Vec<IpAddr>,
    /// The places to which it may connect for its clients.
    pub ways: MeshServicePorts,
}

/// The ports of services in the mesh, and their instances.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MeshServicePorts {
    /// The ports.
    pub ports: Vec<MeshServicePort>,
    /// The port of a ticket that leads to each instance.
    pub numbers: BTreeMap<SocketAddr, u16>,
}

/// One port of a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MeshServicePort {
    /// Its virtual addresses.
    pub at: Vec<SocketAddr>,
    /// Whether new connections go to the proxy.
    pub is_open: bool,
    /// The instances that its rules lead to, or did a moment ago.
    pub to: Vec<SocketAddr>,
}

impl MeshRequirements {
    /// The ranges of tickets, on a host that needs the proxy.
    pub(crate) fn ranges(&self) -> impl Iterator<Item = Prefix> {
        overlay_wire::mesh::ticket_ranges().into_iter().filter(|_| self.run != MeshRunState::Unneeded)
    }

    /// The packet path's table, on such a host.
    pub(crate) fn table(&self, bridged: &[Prefix], host_addresses: &[IpAddr]) -> Option<Arc<MeshTable>> {
        self.ranges().next()?;
        let frontends = self.ways.ports.iter().flat_map(|port| {
            let targets = port.to.iter().filter_map(|to| Some((*self.ways.numbers.get(to)?, *to))).collect();
            let frontend = Arc::new(MeshFrontend { is_open: port.is_open, targets });
            port.at.iter().map(move |at| (*at, Arc::clone(&frontend)))
        });
        Some(Arc::new(MeshTable {
            serving: self.serving.clone(),
            is_starting: self.run == MeshRunState::Starting,
            proxies: self.proxies.clone(),
            entrances: frontends.collect(),
            bridged: bridged.to_vec(),
            host_addresses: host_addresses.to_vec(),
        }))
    }
}
