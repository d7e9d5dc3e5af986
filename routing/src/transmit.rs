//! The datagram that a state machine of this crate asks its driver to send.

use std::net::{IpAddr, SocketAddr};

/// A datagram to send from the shared UDP port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The destination.
    pub to: SocketAddr,
    /// The local address to send from, unless the choice is left to the kernel.
    pub source: Option<IpAddr>,
    /// Its time to live over IPv4; 0 for the usual one.
    pub ttl: u8,
    /// The payload: at most 1,232 bytes, and a relay's header.
    pub bytes: Vec<u8>,
}
