//! Tells where a packet comes from by its source address.

use std::net::IpAddr;

use overlay_dataplane::Route;

use super::Tracer;

/// The kind of machine that sends a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    /// This host itself.
    Host,
    /// One of its containers.
    Container,
    /// A machine in a network that it announces.
    Behind,
    /// One of its devices, or a machine in a foreign peer's network that it announces.
    Spoke,
    /// A member or a foreign peer.
    Peer,
    /// Any other machine.
    Outside,
}

impl Tracer {
    pub(super) fn sender(&self, source: IpAddr) -> Sender {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        match tables.owner(source) {
            _ if self.is_own(source) => Sender::Host,
            Some(Route::Local) if tables.spoke(source).is_some() || tables.policy.device_name(source).is_some() => {
                Sender::Spoke
            }
            Some(Route::Local) if tables.local.prefixes.iter().any(|own| own.contains(source)) => Sender::Container,
            Some(Route::Local) => Sender::Behind,
            Some(Route::Peer(_)) => Sender::Peer,
            None if tables.is_outside(source) => Sender::Outside,
            None => Sender::Peer,
        }
    }
}
