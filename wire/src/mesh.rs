//! The addresses by which the packet path and the mesh's proxy talk about a client.
//!
//! A *ticket* is an address that stands for one client and what it has called. The proxy sees that client's connections come from
//! the ticket, and connects to the ticket to act for it. Tickets lie in reserved ranges (RFC 1112 section 4, RFC 6666), which the
//! filter lets pass neither to nor from another host.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::Prefix;

/// The port at which the proxy listens.
pub const PROXY_PORT: u16 = 7480;
/// The bits of a ticket that tell it from others. The highest is its [`MeshSide`].
const TICKET_BITS: u32 = 22;
const FIRST_V4: u32 = Ipv4Addr::new(254, 64, 0, 0).to_bits();
const FIRST_V6: u128 = Ipv6Addr::new(0x100, 0, 0, 0, 0x6d65, 0x7368, 0, 0).to_bits();

/// The end of a call at which a proxy sees it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MeshSide {
    /// The client's host, which routes requests.
    Client,
    /// The instance's host, which checks them against the policy.
    Server,
}

impl MeshSide {
    /// The side of a ticket; `None` for any other address.
    #[inline]
    #[must_use]
    pub fn of(address: IpAddr) -> Option<Self> {
        let (is_ticket, low) = match address {
            IpAddr::V4(it) => (it.to_bits() >> TICKET_BITS == FIRST_V4 >> TICKET_BITS, it.to_bits()),
            IpAddr::V6(it) => (it.to_bits() >> TICKET_BITS == FIRST_V6 >> TICKET_BITS, it.to_bits() as u32),
        };
        is_ticket.then_some(if low >> (TICKET_BITS - 1) & 1 == 0 { Self::Client } else { Self::Server })
    }

    /// A ticket of this side in a client's family. Only the low bits of the number count.
    #[must_use]
    pub fn ticket(self, client: IpAddr, number: u64) -> IpAddr {
        let low = (self as u32) << (TICKET_BITS - 1) | number as u32 & ((1 << (TICKET_BITS - 1)) - 1);
        match client {
            IpAddr::V4(_) => Ipv4Addr::from_bits(FIRST_V4 | low).into(),
            IpAddr::V6(_) => Ipv6Addr::from_bits(FIRST_V6 | u128::from(low)).into(),
        }
    }

    /// The word for it in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Server => "server",
        }
    }
}

/// Whether an address is a ticket.
#[inline]
#[must_use]
pub fn is_ticket(address: IpAddr) -> bool {
    MeshSide::of(address).is_some()
}

/// The ranges of all tickets.
#[must_use]
pub fn ticket_ranges() -> [Prefix; 2] {
    [(IpAddr::from(Ipv4Addr::from_bits(FIRST_V4)), 32), (Ipv6Addr::from_bits(FIRST_V6).into(), 128)]
        .map(|(first, bits)| Prefix::truncating(first, bits - TICKET_BITS as u8).expect("the length fits the family"))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn ticket_names_its_side_and_lies_in_the_ranges(client: IpAddr, number: u64, is_server: bool) {
            let side = if is_server { MeshSide::Server } else { MeshSide::Client };
            let ticket = side.ticket(client, number);
            prop_assert_eq!((MeshSide::of(ticket), ticket.is_ipv4()), (Some(side), client.is_ipv4()));
            for address in [ticket, client] {
                prop_assert_eq!(is_ticket(address), ticket_ranges().iter().any(|range| range.contains(address)));
            }
        }
    }
}
