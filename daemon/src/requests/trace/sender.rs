//! Tells where a packet comes from by its source address.

use std::net::IpAddr;

use overlay_dataplane::OwnerLocation;

use super::PacketTracer;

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
        match tables.owner(source) {
            _ if self.is_own(source) => SenderKind::Host,
            Some(OwnerLocation::Local)
                if tables.spoke(source).is_some() || tables.policy.device_name(source).is_some() =>
            {
                SenderKind::Spoke
            }
            Some(OwnerLocation::Local) if tables.local.prefixes.iter().any(|own| own.contains(source)) => {
                SenderKind::Container
            }
            Some(OwnerLocation::Local) => SenderKind::AnnouncedNetwork,
            Some(OwnerLocation::Peer(_)) => SenderKind::Peer,
            None if tables.is_outside(source) => SenderKind::Outside,
            None => SenderKind::Peer,
        }
    }
}
