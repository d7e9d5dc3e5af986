//! The exchange by which a proxy reaches a server on another host's loopback.
//!
//! The proxy connects to [`PORT`] at that host's overlay address, and sends a request that names the server. The daemon answers with one
//! byte. After [`RelayAnswer::Connected`], the connection carries the server's bytes unchanged.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// The relay's TCP port, next to that of the mesh.
pub const PORT: u16 = 7481;
/// The length of a request: four fixed bytes, an IPv6 or mapped IPv4 address, and a port.
pub const REQUEST_BYTES: usize = 22;

/// No request of HTTP or TLS begins with these, so a client of a site cannot pass for a proxy.
const MAGIC: [u8; 4] = *b"\0ol1";

/// The daemon's answer to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RelayAnswer {
    /// The server has accepted the connection.
    Connected = 0,
    /// No site leads this proxy there, or the policy refuses it.
    Denied = 1,
    /// The server has not accepted the connection.
    Unreachable = 2,
}

impl RelayAnswer {
    /// Reads an answer.
    #[must_use]
    pub fn parse(byte: u8) -> Option<Self> {
        [Self::Connected, Self::Denied, Self::Unreachable].into_iter().find(|answer| *answer as u8 == byte)
    }
}

/// Writes the request for a server.
#[must_use]
pub fn emit_request(server: SocketAddr) -> [u8; REQUEST_BYTES] {
    let address = match server.ip() {
        IpAddr::V4(address) => address.to_ipv6_mapped(),
        IpAddr::V6(address) => address,
    };

    let mut request = [0; REQUEST_BYTES];
    request[..4].copy_from_slice(&MAGIC);
    request[4..20].copy_from_slice(&address.octets());
    request[20..].copy_from_slice(&server.port().to_be_bytes());
    request
}

/// Returns the server that a request names, if it is a request and that server is on loopback.
#[must_use]
pub fn parse_request(request: &[u8; REQUEST_BYTES]) -> Option<SocketAddr> {
    let (address, port) = request.strip_prefix(&MAGIC)?.split_first_chunk::<16>()?;
    let address = Ipv6Addr::from(*address).to_canonical();
    let port = u16::from_be_bytes(*port.first_chunk()?);
    address.is_loopback().then_some(SocketAddr::new(address, port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_names_only_a_server_on_loopback() {
        for (server, is_loopback) in [("127.0.1.1:8123", true), ("[::1]:80", true), ("192.0.2.7:80", false)] {
            let server: SocketAddr = server.parse().expect("an address");
            assert_eq!(parse_request(&emit_request(server)), is_loopback.then_some(server));
        }
    }

    #[test]
    fn other_protocol_is_no_request() {
        let mut request = emit_request(([127, 0, 0, 1], 80).into());
        request[..4].copy_from_slice(b"GET ");
        assert_eq!(parse_request(&request), None);
    }
}
