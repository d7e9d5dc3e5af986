//! The sockets that gossip is sent from.

use overlay_routing::gossip::Transmit;

/// Sends gossip datagrams.
#[derive(Debug)]
pub(crate) struct GossipSockets {
    pub udp4: Option<std::net::UdpSocket>,
    pub udp6: Option<std::net::UdpSocket>,
}

impl GossipSockets {
    /// Sends a datagram. A failure counts as packet loss.
    pub(crate) fn send(&self, transmit: &Transmit) {
        let socket = if transmit.to.is_ipv4() { &self.udp4 } else { &self.udp6 };
        if let Some(socket) = socket
            && let Err(error) = socket.send_to(&transmit.bytes, transmit.to)
        {
            tracing::debug!(to = %transmit.to, cause = %error, "gossip datagram not sent");
        }
    }
}
