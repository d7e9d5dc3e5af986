//! The mesh as the packet path knows it: this host's proxy, and the ports of services whose connections go there.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::mesh::PROXY_PORT;

/// The mesh on one host.
#[derive(Clone, Debug, Default)]
pub struct MeshTable {
    /// The addresses at which the proxy gets new connections; none while it does not run.
    pub serving: Vec<IpAddr>,
    /// Whether it is expected shortly. New connections then wait instead of being refused.
    pub is_starting: bool,
    /// The addresses that may use tickets. They include those of a proxy that only finishes its connections.
    pub proxies: Vec<IpAddr>,
    /// The ports of services, by their virtual addresses.
    pub entrances: HashMap<SocketAddr, Arc<MeshFrontend>>,
    /// The blocks of this host whose containers are neighbours on a bridge.
    pub bridged: Vec<Prefix>,
    /// The host's addresses outside the overlay.
    pub host_addresses: Vec<IpAddr>,
}

/// One port of a service in the mesh.
#[derive(Clone, Debug, Default)]
pub struct MeshFrontend {
    /// Whether new connections go to the proxy. After the service has left the mesh, only old ones do.
    pub is_open: bool,
    /// The instances that its clients' tickets lead to, by the ticket's port.
    pub targets: BTreeMap<u16, SocketAddr>,
}

impl MeshTable {
    /// The place to which a client's new connections go.
    #[must_use]
    pub fn proxy_for(&self, client: IpAddr) -> Option<SocketAddr> {
        self.serving.iter().find(|it| it.is_ipv4() == client.is_ipv4()).map(|it| SocketAddr::new(*it, PROXY_PORT))
    }

    /// Whether a client's new connections to a virtual address go to the proxy.
    #[must_use]
    pub fn takes(&self, client: IpAddr, vip: SocketAddr) -> bool {
        self.entrances.get(&vip).is_some_and(|it| it.is_open) && !self.proxies.contains(&client)
    }
}
