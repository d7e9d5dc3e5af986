//! The immutable tables that workers read. The control side swaps them whole, and a worker loads them once per batch.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_dataplane::PacketTables;
use overlay_dataplane::probing::ProbedPath;
use overlay_routing::relay::RelayTable;
use overlay_wire::{Encapsulation, PeerIndex};

use crate::peers::TunnelPeer;
use crate::underlay::OuterDestination;

/// The GRE header options of a peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct GreOptions {
    /// The key that is sent and expected.
    pub key: Option<u32>,
    /// The key accepted besides, for a few seconds after a change.
    pub previous_key: Option<u32>,
    /// Whether a checksum is sent and expected.
    pub checksum: bool,
    /// Whether sequence numbers are sent and expected.
    pub sequence: bool,
}

/// How a peer's WireGuard datagrams are handed to the kernel.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SendMode {
    /// Many of one size in one buffer, which the kernel or the network card cuts (`UDP_SEGMENT`).
    #[default]
    InRuns,
    /// Each by itself.
    OneByOne,
}

/// One peer as the packet path sees it.
#[derive(Clone, Debug)]
pub struct PathPeer {
    /// The peer.
    pub peer: Arc<TunnelPeer>,
    /// How packets to it are carried.
    pub encapsulation: Encapsulation,
    /// The plain encapsulation in which packets from it are accepted, besides WireGuard.
    pub accepts_plain: Option<Encapsulation>,
    /// Where plain packets go, and from which of our addresses; `None` while the peer's source is not validated.
    pub plain: Option<OuterDestination>,
    /// The interface by which they leave, where the kernel can be given them whole.
    pub interface: Option<u32>,
    /// Whether it finishes the checksum of UDP in plain packets, which a virtual underlay leaves to the receiver.
    pub takes_unfinished_udp: bool,
    /// Whether both ends may want a plain encapsulation and have not agreed on one yet, as after the member's restart.
    pub awaits_plain: bool,
    /// Its GRE header options.
    pub gre: GreOptions,
    /// How WireGuard datagrams leave.
    pub sending: SendMode,
    /// The bytes that a relayed path needs beyond those of a direct one.
    pub relay_overhead: u16,
    /// The path to probe; `None` for a foreign peer, and while there is no route.
    pub probed: Option<ProbedPath>,
}

impl PathPeer {
    /// A peer over WireGuard alone, of whose path nothing is known.
    pub fn of(peer: impl Into<Arc<TunnelPeer>>) -> Self {
        Self {
            peer: peer.into(),
            encapsulation: Encapsulation::Wireguard,
            accepts_plain: None,
            plain: None,
            interface: None,
            takes_unfinished_udp: false,
            awaits_plain: false,
            gre: GreOptions::default(),
            sending: SendMode::InRuns,
            relay_overhead: 0,
            probed: None,
        }
    }
}

/// This host's part in relaying.
#[derive(Debug, Clone, Default)]
pub struct RelaySnapshot {
    /// Whom it relays for, and whose relayed datagrams it accepts.
    pub table: RelayTable,
    /// The most that it relays, in bytes per second; 0 for no limit.
    pub limit: u64,
    /// How those datagrams leave.
    pub sending: SendMode,
}

/// Everything the packet path needs from the control side.
#[derive(Debug, Clone, Default)]
pub struct Snapshot {
    /// Owners, policy, peers' sizes, local addresses.
    pub tables: PacketTables,
    /// The peers, by [`PeerIndex`].
    pub peers: Vec<PathPeer>,
    /// 24-bit receiver index to peer.
    pub by_receiver: HashMap<u32, PeerIndex>,
    /// Outer source and kind of plain packets to peer; only validated, unique sources stand here.
    pub by_source: HashMap<(IpAddr, Encapsulation), PeerIndex>,
    /// Relays.
    pub relaying: RelaySnapshot,
    /// How long a busy worker looks for the next packet before it sleeps.
    pub poll: Duration,
}

impl Snapshot {
    /// The peer with this index.
    #[inline]
    #[must_use]
    pub fn peer(&self, index: PeerIndex) -> Option<&PathPeer> {
        self.peers.get(index.0 as usize)
    }

    /// The peer that has this name now. Peers can be renamed, and replaced hosts leave their names behind.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<PeerIndex> {
        let mut there = self.peers.iter().rev().filter(|path| self.by_receiver.contains_key(&path.peer.receiver));
        let has_name = |index| self.tables.peer(index).is_some_and(|info| info.name == name);
        there.find(|path| has_name(path.peer.index)).map(|path| path.peer.index)
    }
}
