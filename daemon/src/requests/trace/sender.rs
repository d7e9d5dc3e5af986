//! Tells where a packet comes from, and which host gets it.

use std::net::IpAddr;

use overlay_dataplane::{OwnerLocation, Party, PartyKind};
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::gossip::TracedPacket;

use super::PacketTracer;
use super::mesh::tuple_of;

/// The kind of machine that sends a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SenderKind {
    /// This host itself.
    Host,
    /// One of its containers.
    Container,
    /// A machine in a network that it announces.
    AnnouncedNetwork,
    /// One of its devices, or a machine in a foreign peer's network that it announces.
    Spoke,
    /// A member or a foreign peer.
    Peer,
    /// Any other machine.
    Outside,
}

impl PacketTracer {
    pub(super) fn sender(&self, source: IpAddr) -> SenderKind {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        // What another host sends from its underlay address arrives like its neighbours' packets.
        let Party { kind, location } = tables.routed_party(source);
        match (kind, location) {
            _ if self.is_own(source) => SenderKind::Host,
            (_, Some(OwnerLocation::Peer(_))) => SenderKind::Peer,
            (PartyKind::Device | PartyKind::ForeignPeer, _) => SenderKind::Spoke,
            (PartyKind::Outside, _) if tables.in_pool(source) => SenderKind::Peer,
            (PartyKind::Outside, _) => SenderKind::Outside,
            (PartyKind::Container, _) if !tables.is_on_flannel(source) => SenderKind::Container,
            (PartyKind::Container | PartyKind::Host | PartyKind::Network, _) => SenderKind::AnnouncedNetwork,
        }
    }

    /// The host that gets a packet through the overlay: the owner of its destination, or the host to whose underlay address it is carried.
    pub(super) fn target_owner(&self, packet: &TracedPacket) -> Option<PrefixOwner> {
        let snapshot = self.packet_path.shared.snapshot.load();
        match snapshot.tables.carried_to(&tuple_of(packet)) {
            Some(OwnerLocation::Local) => Some(PrefixOwner::Local),
            Some(OwnerLocation::Peer(peer)) => match snapshot.peer(peer)?.peer.kind {
                TunnelPeerKind::Member(host) => Some(PrefixOwner::Member(host)),
                _ => None,
            },
            None => self.owner(packet.dst),
        }
    }
}
