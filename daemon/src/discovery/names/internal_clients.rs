//! Containers without external access. Forwarding a query would give them a way out, so they can resolve only the
//! overlay's names (CVE-2024-29018 describes an engine that forwarded such queries).

use std::net::IpAddr;
use std::sync::Arc;

use overlay_forwarder::shared::Shared;
use overlay_plumbing::PlumbingHandle;

use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// The containers of internal networks.
#[derive(Debug, Clone)]
pub(crate) struct InternalClients {
    /// What gossip last reported.
    pub(crate) gossip_view: Arc<GossipView>,
    /// The packet path.
    pub(crate) packet_path: Arc<PacketPath>,
    /// The host plumbing.
    pub(crate) plumbing: PlumbingHandle,
}

impl InternalClients {
    /// What the packet path knows of this host.
    pub(super) fn shared(&self) -> &Shared {
        &self.packet_path.shared
    }

    /// Whether a client is one of them: by the network whose block it is in, or by its own lease, as an engine asked.
    pub(super) fn contains(&self, client: IpAddr) -> bool {
        let view = self.gossip_view.view.load();
        let mut internal = view.networks.iter().filter(|(_, network)| network.options.internal);
        internal.any(|(_, network)| network.blocks().any(|block| block.contains(client)))
            || self.plumbing.internal_addresses().contains(&client)
    }
}
