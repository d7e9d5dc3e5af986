//! Every peer that this run has known, each with its index in the packet path. Only short-lived hosts give theirs back.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use dashmap::DashMap;
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_wire::{HostId, PeerIndex};
use parking_lot::Mutex;

/// The retired indexes that wait before one is used again. By then no packet, flow or table names it any more.
const COOLDOWN_INDEXES: usize = 1024;

/// The peers, by kind and by index.
#[derive(Debug, Default)]
pub struct PeerTable {
    peers: DashMap<TunnelPeerKind, Arc<TunnelPeer>>,
    order: Mutex<PeerOrder>,
}

#[derive(Debug, Default)]
struct PeerOrder {
    all: Vec<Arc<TunnelPeer>>,
    /// The receiver indexes that are taken.
    receivers: HashSet<u32>,
    /// The indexes of retired peers, oldest first.
    retired: VecDeque<PeerIndex>,
}

impl PeerTable {
    /// The peer of this kind, made when it is new.
    pub fn peer(&self, kind: &TunnelPeerKind, name: &str, random: impl Fn() -> u32) -> Arc<TunnelPeer> {
        if let Some(peer) = self.peers.get(kind) {
            return Arc::clone(peer.value());
        }
        let mut order = self.order.lock();
        let reused = if order.retired.len() > COOLDOWN_INDEXES { order.retired.pop_front() } else { None };
        let index = reused.unwrap_or(PeerIndex(order.all.len() as u32));
        let receiver = loop {
            let candidate = random() >> 8;
            if order.receivers.insert(candidate) {
                break candidate;
            }
        };
        let peer = Arc::new(TunnelPeer::new(index, kind.clone(), name.to_owned(), receiver));
        if reused.is_some() {
            let former = std::mem::replace(&mut order.all[index.0 as usize], Arc::clone(&peer));
            order.receivers.remove(&former.receiver);
        } else {
            order.all.push(Arc::clone(&peer));
        }
        self.peers.insert(kind.clone(), Arc::clone(&peer));
        peer
    }

    /// Forgets a member that does not come back.
    pub fn retire(&self, host: HostId) {
        if let Some((_, peer)) = self.peers.remove(&TunnelPeerKind::Member(host)) {
            self.order.lock().retired.push_back(peer.index);
        }
    }

    /// Keeps new peers from getting a predecessor's receiver indexes, so that each process recognises its own datagrams.
    pub fn reserve_receivers(&self, taken: impl IntoIterator<Item = u32>) {
        self.order.lock().receivers.extend(taken);
    }

    /// The peer of this kind, if there ever was one.
    #[must_use]
    pub fn find_peer(&self, kind: &TunnelPeerKind) -> Option<Arc<TunnelPeer>> {
        self.peers.get(kind).map(|peer| Arc::clone(peer.value()))
    }

    /// The peer of a member, if there ever was one.
    #[must_use]
    pub fn member(&self, host: HostId) -> Option<Arc<TunnelPeer>> {
        self.find_peer(&TunnelPeerKind::Member(host))
    }

    /// Every peer that ever was, by index.
    #[must_use]
    pub fn all_peers(&self) -> Vec<Arc<TunnelPeer>> {
        self.order.lock().all.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retired_members_do_not_add_up() {
        let table = PeerTable::default();
        for number in 0..5_000_u32 {
            let host = HostId(u128::from(number).to_be_bytes());
            let peer = table.peer(&TunnelPeerKind::Member(host), "ci", || number << 8);
            assert!(Arc::ptr_eq(&table.all_peers()[peer.index.0 as usize], &peer));
            table.retire(host);
        }
        assert_eq!(table.all_peers().len(), COOLDOWN_INDEXES + 1);
    }
}
