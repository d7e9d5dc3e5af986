//! The form in which a translated flow survives a restart.

use std::net::SocketAddr;

/// One flow through a virtual address, as it is kept on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SavedFlow {
    /// IP protocol number.
    pub protocol: u8,
    /// The client's address and port.
    pub client: SocketAddr,
    /// The virtual address.
    pub vip: SocketAddr,
    /// The backend's address and port.
    pub backend: SocketAddr,
    /// The source that the backend sees, if it is not the client's own.
    pub mask: Option<SocketAddr>,
    /// How long it was unused, in milliseconds.
    pub idle_ms: u64,
    /// The next sequence numbers that the client and the backend expect.
    pub expects: [u32; 2],
}
