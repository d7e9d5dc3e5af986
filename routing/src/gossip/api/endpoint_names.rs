//! The DNS names at which hosts are reached. Gossip carries the names, and the driver resolves them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::endpoint_names::{self, EndpointName};
use overlay_wire::gossip::{RecordKey, RecordKind};

use crate::gossip::{Gossip, punch};

/// The most resolved addresses of one member. More would let a false answer displace the addresses that are known.
const MAX_RESOLVED: usize = 4;

impl Gossip {
    /// Publishes this host's names, or withdraws them if there are none.
    pub fn publish_endpoint_names(&mut self, names: &[EndpointName], now: Instant) {
        let bodies = if names.is_empty() { Vec::new() } else { vec![endpoint_names::encode(names)] };
        self.replace_shards(RecordKind::ENDPOINT_NAMES, bodies, 1, now);
    }

    /// The names that a member has published. A malformed record has none.
    #[must_use]
    pub fn endpoint_names(&self, member: HostId) -> Vec<EndpointName> {
        let record = self.store.get(&RecordKey { owner: member, kind: RecordKind::ENDPOINT_NAMES, shard: 0 });
        record.and_then(|record| endpoint_names::decode(&record.body).ok()).unwrap_or_default()
    }

    /// Replaces the addresses that members' names resolve to. A member without a direct path is tried at new ones at once.
    pub fn set_resolved_endpoints(&mut self, resolved: &BTreeMap<HostId, Vec<SocketAddr>>, now: Instant) {
        let rib = self.tables.rib();
        let mut changes = Vec::new();
        for peer in self.transport.peers.values() {
            let addresses = resolved.get(&peer.host).into_iter().flatten().copied();
            let usable: Vec<SocketAddr> =
                addresses.filter(|address| !rib.is_in_subnet(address.ip())).take(MAX_RESOLVED).collect();
            if usable != peer.resolved {
                changes.push((peer.host, usable));
            }
        }
        if changes.is_empty() {
            return;
        }

        for (host, addresses) in changes {
            let Some(peer) = self.transport.peers.get_mut(&host) else { continue };
            let known = peer.candidates();
            if addresses.iter().any(|address| !known.contains(address)) {
                if !peer.state.is_reachable() {
                    peer.restart_contact(now);
                }
                punch::search_again(peer, now);
            }
            peer.resolved = addresses;
        }
        self.transport.refresh_endpoints();
    }
}
