//! The classes of a packet's source and destination. Path lookup finds them, and the policy decides by them.

use overlay_wire::PeerIndex;

/// Where the owner of an address is.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum OwnerLocation {
    /// This host.
    Local,
    /// A peer.
    Peer(PeerIndex),
}

/// The kind of one end of a packet, as the default policy distinguishes them.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum EndClass {
    /// This host itself.
    Host,
    /// A container of a member, this host included, or another member's host.
    Member,
    /// A network behind a member, this host included, by a route that it announces.
    Behind,
    /// A foreign peer.
    Foreign,
    /// Beyond the overlay.
    Outside,
}
