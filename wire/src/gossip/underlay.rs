//! The body of UNDERLAY records, in which a host lists its addresses outside the overlay.
//!
//! Other hosts carry their containers' calls to those addresses through the overlay, so that the host's filter sees the real sender.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use super::edge::PublishedTable;
use super::record::RecordKind;

/// Ports of a host that something other than the overlay has opened, such as Docker's own bridge. Calls to them stay on the underlay,
/// where the host's firewall and that of its network decide.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct DirectPorts {
    /// The address; `None` for all of the host's.
    pub address: Option<IpAddr>,
    /// The IP protocol.
    pub protocol: u8,
    /// The first port.
    pub first: u16,
    /// The last port.
    pub last: u16,
}

impl DirectPorts {
    /// One port. An unspecified address stands for all.
    #[must_use]
    pub fn one(protocol: u8, at: SocketAddr) -> Self {
        Self { address: Some(at.ip()).filter(|ip| !ip.is_unspecified()), protocol, first: at.port(), last: at.port() }
    }

    /// Whether a destination is among them.
    #[must_use]
    pub fn contain(&self, protocol: u8, to: SocketAddr) -> bool {
        self.protocol == protocol
            && (self.first..=self.last).contains(&to.port())
            && self.address.is_none_or(|address| address == to.ip())
    }

    /// The same ports in order, with ranges that touch joined.
    #[must_use]
    pub fn merged(mut all: Vec<Self>) -> Vec<Self> {
        all.sort_unstable();
        all.dedup_by(|next, range| {
            let touches = (range.address, range.protocol) == (next.address, next.protocol)
                && next.first <= range.last.saturating_add(1);
            if touches {
                range.last = range.last.max(next.last);
            }
            touches
        });
        all
    }
}

/// One entry of the list.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum UnderlayEntry {
    /// The host is a Kubernetes node.
    Node,
    /// An address on one of its interfaces, with the UDP port at which it answers a probe there.
    Address(SocketAddr),
    /// Ports that are called without the overlay.
    Direct(DirectPorts),
}

/// The list of one host.
#[derive(Debug)]
pub struct UnderlayList;

impl PublishedTable for UnderlayList {
    const KIND: RecordKind = RecordKind::UNDERLAY;
    type Key = UnderlayEntry;
    type Value = ();

    fn is_valid(entry: &UnderlayEntry, (): &()) -> bool {
        match entry {
            UnderlayEntry::Node => true,
            UnderlayEntry::Address(at) => at.port() != 0,
            UnderlayEntry::Direct(ports) => ports.first <= ports.last,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn ports(first: u16, last: u16) -> DirectPorts {
        DirectPorts { address: None, protocol: 6, first, last }
    }

    #[test]
    fn ranges_that_touch_become_one() {
        let udp = DirectPorts { protocol: 17, ..ports(83, 83) };
        let all = vec![ports(82, 82), udp, ports(80, 81), ports(81, 81), ports(84, u16::MAX), ports(90, 91)];
        assert_eq!(DirectPorts::merged(all), [ports(80, 82), ports(84, u16::MAX), udp]);
    }

    #[test]
    fn list_of_a_large_host_fits_and_comes_back() {
        let address = |n| UnderlayEntry::Address((IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n]), 51_821).into());
        let direct = (0..1000).map(|n| UnderlayEntry::Direct(ports(30_000 + 2 * n, 30_000 + 2 * n)));
        let entries = (0..100).map(address).chain(direct).chain([UnderlayEntry::Node]);
        let desired: BTreeMap<_, _> = entries.map(|entry| (entry, ())).collect();

        let placed = UnderlayList::bodies(Vec::new(), &desired);
        let read: BTreeMap<_, _> = placed.pieces.iter().flat_map(|body| UnderlayList::decode(body).unwrap()).collect();
        assert_eq!((read, placed.left_out), (desired, 0));
    }
}
