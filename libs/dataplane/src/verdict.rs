//! The packet path's result: a verdict, and sometimes a reply to the sender.

use std::net::IpAddr;

use overlay_wire::{Mtu, PeerIndex};

use crate::reason::DropReason;

/// Where a packet came from.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PacketOrigin {
    /// Read from the TUN: from this host, its containers, or forwarded by it.
    Tun,
    /// Decapsulated from a peer.
    Peer(PeerIndex),
}

/// The decision about a packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Verdict {
    /// Encapsulate to the peer.
    Forward(PeerIndex),
    /// Fragment the inner packet to this size, then encapsulate each fragment to the peer.
    ForwardFragmented(PeerIndex, Mtu),
    /// Write to the TUN.
    Deliver,
    /// The engine keeps a copy of the fragment until the first one decides; see [`crate::Engine::take_released`].
    PendingFragment,
    /// A rule needs the labels of this address, which are not known yet. The caller queues the packet in [`crate::pending`] and has
    /// it decided again when the tables change, or counts it with [`crate::Engine::count_unknown_labels`].
    PendingLabels(IpAddr),
    /// Drop silently.
    Drop(DropReason),
    /// Drop, and send the IP packet in the [`ReplyBuffer`] back where this packet came from: to the TUN or to the peer.
    DropWithReply(DropReason),
}

impl Verdict {
    /// Why the packet is dropped, if it is.
    #[must_use]
    pub fn drop_reason(self) -> Option<DropReason> {
        match self {
            Self::Drop(reason) | Self::DropWithReply(reason) => Some(reason),
            Self::Forward(_)
            | Self::ForwardFragmented(..)
            | Self::Deliver
            | Self::PendingFragment
            | Self::PendingLabels(_) => None,
        }
    }
}

/// A pending fragment whose first fragment has passed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReleasedFragment {
    /// The fragment, an IP packet.
    pub packet: Vec<u8>,
    /// Where it came from.
    pub origin: PacketOrigin,
    /// [`Verdict::Forward`], [`Verdict::ForwardFragmented`] or [`Verdict::Deliver`].
    pub verdict: Verdict,
}

/// A caller-owned buffer for one IP packet that answers a dropped one.
#[derive(Clone, Debug)]
pub struct ReplyBuffer {
    pub(crate) buf: [u8; Self::CAPACITY],
    pub(crate) len: usize,
}

impl ReplyBuffer {
    /// Room for the largest answer: an ICMPv6 error of 1,280 bytes.
    pub const CAPACITY: usize = 1500;

    /// Makes an empty buffer.
    #[must_use]
    pub fn new() -> Self {
        Self { buf: [0; Self::CAPACITY], len: 0 }
    }

    /// The packet written by the last [`Verdict::DropWithReply`].
    #[must_use]
    pub fn packet(&self) -> &[u8] {
        self.buf.get(..self.len).unwrap_or_default()
    }

    /// The same, to be encapsulated in place.
    #[must_use]
    pub fn packet_mut(&mut self) -> &mut [u8] {
        self.buf.get_mut(..self.len).unwrap_or_default()
    }
}

impl Default for ReplyBuffer {
    fn default() -> Self {
        Self::new()
    }
}
