//! Containers without external access. Forwarding a query would give them a way out, so they can resolve only the
//! overlay's names (CVE-2024-29018 describes an engine that forwarded such queries).

use std::net::IpAddr;
use std::sync::Arc;

use overlay_forwarder::shared::ForwarderState;
use overlay_plumbing::PlumbingHandle;

use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// The containers of internal networks.
#[derive(Debug, Clone)]
pub(crate) struct InternalClients {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
}

impl InternalClients {
    pub(super) fn shared(&self) -> &ForwarderState {
        &self.packet_path.shared
    }

    /// Whether a client is in a block of an internal network, or its engine asked for an internal lease.
    pub(super) fn contains(&self, client: IpAddr) -> bool {
        let view = self.gossip_view.view.load();
        let mut internal = view.networks.iter().filter(|(_, network)| network.options.internal);
        internal.any(|(_, network)| network.blocks().any(|block| block.contains(client)))
            || self.plumbing.internal_addresses().contains(&client)
    }
}
