//! The sockets that gossip is sent from.

/// One socket for each family.
#[derive(Debug)]
pub(crate) struct GossipSockets {
    pub udp4: Option<std::net::UdpSocket>,
    pub udp6: Option<std::net::UdpSocket>,
}
