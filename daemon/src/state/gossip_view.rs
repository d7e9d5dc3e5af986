//! The gossip state that the director publishes for the other tasks.

use std::net::SocketAddr;

use arc_swap::ArcSwap;
use overlay_director::{PeerTable, View};
use overlay_wire::HostId;

/// The latest [`View`], and how this host is seen.
#[derive(Debug)]
pub struct GossipView {
    /// The state of gossip at the last rebuild.
    pub(crate) view: ArcSwap<View>,
    /// Where members reach this host.
    pub(crate) own_endpoints: ArcSwap<Vec<SocketAddr>>,
}

impl GossipView {
    /// Where a new host may reach this one: at its NAT first, then at its own addresses.
    pub(crate) fn reached_at(&self) -> Vec<SocketAddr> {
        let (own, view) = (self.own_endpoints.load(), self.view.load());
        let own = own.iter().filter(|endpoint| !view.outside.contains(endpoint));
        view.outside.iter().chain(own).copied().collect()
    }

    /// The name of a host, as it was known last.
    #[must_use]
    pub(crate) fn name_of(&self, host: HostId, peer_table: &PeerTable) -> String {
        self.view.load().name_of(host, peer_table)
    }
}
