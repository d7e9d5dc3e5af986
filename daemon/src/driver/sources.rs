//! Sends gossip datagrams from the source address that gossip chooses, because a member knows a multihomed host by one
//! of its addresses.

use std::os::fd::AsRawFd as _;

use overlay_forwarder::underlay::{OuterDestination, OuterFragments, SendBatch};
use overlay_routing::gossip::Transmit;
use overlay_wire::gossip::envelope::{MAX_DATAGRAM_BYTES, MAX_SENT_BYTES};

use crate::net::gossip_sockets::GossipSockets;

/// A buffer for one datagram with a chosen source address.
pub(super) struct SourceSender(SendBatch);

impl Default for SourceSender {
    fn default() -> Self {
        Self(SendBatch::new(MAX_DATAGRAM_BYTES, false))
    }
}

impl std::fmt::Debug for SourceSender {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Sources(..)")
    }
}

impl SourceSender {
    /// Sends one; what cannot be sent is lost, as any datagram may be. A source that is gone is left to the kernel.
    pub(super) fn send(&mut self, sockets: &GossipSockets, transmit: &Transmit) {
        let socket = if transmit.to.is_ipv4() { &sockets.udp4 } else { &sockets.udp6 };
        let destination = OuterDestination { to: transmit.to, source: transmit.source, tos: 0 };
        // A relay's header may take a datagram beyond the smallest MTU of IPv6.
        let is_large = transmit.bytes.len() > MAX_SENT_BYTES;
        self.0.set_ttl(transmit.ttl);
        if let Some(socket) = socket
            && self.0.push(
                &transmit.bytes,
                &destination,
                if is_large { OuterFragments::Allowed } else { OuterFragments::Never },
            )
        {
            self.0.flush(socket.as_raw_fd());
            self.0.clear();
        }
    }
}
