//! Reaches IPv4 hosts from a network that has only IPv6 and a translator.
//!
//! The resolver's answer for a well-known name shows the translator's prefix (RFC 7050), into which addresses are embedded (RFC 6052,
//! section 2.2). A false answer misleads nobody, because hosts prove their identities.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_config::HostName;
use overlay_forwarder::underlay::route::route_to;

/// The addresses of `ipv4only.arpa`.
const WELL_KNOWN: [[u8; 4]; 2] = [[192, 0, 0, 170], [192, 0, 0, 171]];
/// The bytes that hold the IPv4 address, for prefixes of 96, 64, 56, 48, 40 and 32 bits. Byte 8 is reserved.
const IPV4_OFFSETS: [[usize; 4]; 6] =
    [[12, 13, 14, 15], [9, 10, 11, 12], [7, 9, 10, 11], [6, 7, 9, 10], [5, 6, 7, 9], [4, 5, 6, 7]];

/// A translator's prefix.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Nat64Prefix {
    sample: [u8; 16],
    ipv4_offsets: [usize; 4],
}

impl Nat64Prefix {
    /// The name to look up. Its port means nothing.
    pub(crate) fn name() -> HostName {
        HostName { host: "ipv4only.arpa".to_owned(), port: 9 }
    }

    /// Whether an endpoint is of IPv4, and this host has no route to it.
    pub(crate) fn is_needed_for(endpoint: SocketAddr, mark: u32) -> bool {
        endpoint.is_ipv4() && route_to(endpoint, mark).is_err()
    }

    /// Finds the prefix in the addresses of [`Self::name`].
    pub(crate) fn from_answer(answer: &[SocketAddr]) -> Option<Self> {
        answer.iter().find_map(|address| {
            let IpAddr::V6(address) = address.ip().to_canonical() else { return None };
            let sample = address.octets();
            let ipv4_offsets = IPV4_OFFSETS
                .into_iter()
                .find(|ipv4_offsets| WELL_KNOWN.contains(&ipv4_offsets.map(|at| sample[at])))?;
            Some(Self { sample, ipv4_offsets })
        })
    }

    /// The address at which the translator leads to an IPv4 endpoint.
    pub(crate) fn translate(self, endpoint: SocketAddr) -> Option<SocketAddr> {
        let IpAddr::V4(address) = endpoint.ip() else { return None };
        Some(SocketAddr::new(self.embed(address).into(), endpoint.port()))
    }

    fn embed(mut self, address: Ipv4Addr) -> Ipv6Addr {
        for (at, byte) in self.ipv4_offsets.into_iter().zip(address.octets()) {
            self.sample[at] = byte;
        }
        self.sample.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefix_of_each_length_gives_the_address_of_rfc_6052() {
        let endpoint = |address: &str| SocketAddr::new(address.parse().unwrap(), 7);
        for (answer, expected) in [
            ("2001:db8:c000:aa::", "2001:db8:c000:221::"),
            ("2001:db8:1c0:0:aa::", "2001:db8:1c0:2:21::"),
            ("2001:db8:122:c000:0:ab00::", "2001:db8:122:c000:2:2100::"),
            ("2001:db8:122:3c0:0:aa::", "2001:db8:122:3c0:0:221::"),
            ("2001:db8:122:344:c0:0:aa00:0", "2001:db8:122:344:c0:2:2100:0"),
            ("64:ff9b::192.0.0.170", "64:ff9b::192.0.2.33"),
        ] {
            let nat64 = Nat64Prefix::from_answer(&[endpoint("192.0.0.170"), endpoint(answer)]).unwrap();
            assert_eq!(nat64.translate(endpoint("192.0.2.33")), Some(endpoint(expected)));
        }
        assert!(
            Nat64Prefix::from_answer(&["192.0.0.170", "::ffff:192.0.0.170", "2001:db8::1"].map(endpoint)).is_none()
        );
    }
}
