//! Every peer that this run has known, each with its index in the packet path.

use std::collections::HashSet;
use std::sync::Arc;

use dashmap::DashMap;
use overlay_forwarder::peers::{Peer, PeerKind};
use overlay_wire::{HostId, PeerIndex};
use parking_lot::Mutex;

/// The peers, by kind and by index.
#[derive(Debug, Default)]
pub struct PeerTable {
    peers: DashMap<PeerKind, Arc<Peer>>,
    order: Mutex<PeerOrder>,
}

#[derive(Debug, Default)]
struct PeerOrder {
    all: Vec<Arc<Peer>>,
    /// The receiver indexes that are taken.
    receivers: HashSet<u32>,
}

impl PeerTable {
    /// The peer of this kind, made when it is new.
    pub fn peer(&self, kind: &PeerKind, name: &str, random: impl Fn() -> u32) -> Arc<Peer> {
        if let Some(peer) = self.peers.get(kind) {
            return Arc::clone(peer.value());
        }
        let mut order = self.order.lock();
        let index = PeerIndex(order.all.len() as u32);
        let receiver = loop {
            let candidate = random() >> 8;
            if order.receivers.insert(candidate) {
                break candidate;
            }
        };
        let peer = Arc::new(Peer::new(index, kind.clone(), name.to_owned(), receiver));
        order.all.push(Arc::clone(&peer));
        self.peers.insert(kind.clone(), Arc::clone(&peer));
        peer
    }

    /// Keeps new peers from getting a predecessor's receiver indexes, so that each process recognises its own datagrams.
    pub fn reserve_receivers(&self, taken: impl IntoIterator<Item = u32>) {
        self.order.lock().receivers.extend(taken);
    }

    /// The peer of this kind, if there ever was one.
    #[must_use]
    pub fn find_peer(&self, kind: &PeerKind) -> Option<Arc<Peer>> {
        self.peers.get(kind).map(|peer| Arc::clone(peer.value()))
    }

    /// The peer of a member, if there ever was one.
    #[must_use]
    pub fn member(&self, host: HostId) -> Option<Arc<Peer>> {
        self.find_peer(&PeerKind::Member(host))
    }

    /// Every peer that ever was, by index.
    #[must_use]
    pub fn all_peers(&self) -> Vec<Arc<Peer>> {
        self.order.lock().all.clone()
    }
}
