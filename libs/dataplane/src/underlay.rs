//! The addresses that the cluster's hosts have outside the overlay.
//!
//! A host is the same host at each of them. By the underlay, a container's call would arrive there with its own host's address, and
//! pass every rule about the container. So such calls are *carried*: they go through the tunnel as they are, and the called host's
//! filter judges them like calls to its overlay address.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::gossip::underlay::DirectPorts;

use crate::end::OwnerLocation;

/// The host that has an underlay address.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct UnderlayHost {
    /// This host, or a member.
    pub location: OwnerLocation,
    /// Its overlay address in the same family, by which rules about the host are found.
    pub overlay: Option<IpAddr>,
    /// Whether containers' calls to the address are carried.
    pub is_carried: bool,
    /// Whether the address is in a network that this host announces.
    pub is_announced: bool,
    /// The ports for which calls are not carried.
    pub direct: Arc<[DirectPorts]>,
}

impl UnderlayHost {
    /// Whether something other than the overlay has opened a port.
    #[must_use]
    pub fn is_direct(&self, protocol: u8, to: SocketAddr) -> bool {
        self.direct.iter().any(|ports| ports.contain(protocol, to))
    }
}

/// The hosts by their underlay addresses.
#[derive(Clone, Debug, Default)]
pub struct UnderlayTable {
    hosts: Fib<UnderlayHost>,
    /// This host's overlay addresses.
    own: Vec<IpAddr>,
}

impl UnderlayTable {
    /// Makes the table of a host with the overlay addresses `own`.
    #[must_use]
    pub fn new(own: Vec<IpAddr>, hosts: impl IntoIterator<Item = (IpAddr, UnderlayHost)>) -> Self {
        let entries = hosts.into_iter().map(|(address, host)| (Prefix::host(address), host));
        Self { hosts: Fib::build(entries.collect()), own }
    }

    /// The host that has an address.
    #[inline]
    #[must_use]
    pub fn host(&self, address: IpAddr) -> Option<&UnderlayHost> {
        if self.hosts.is_empty() { None } else { self.hosts.lookup(address) }
    }

    /// All addresses, each with its host.
    pub fn addresses(&self) -> impl Iterator<Item = (IpAddr, &UnderlayHost)> {
        self.hosts.iter().map(|(address, host)| (address.addr(), host))
    }

    /// This host's overlay address in the family of another.
    pub(crate) fn own_overlay(&self, like: IpAddr) -> Option<IpAddr> {
        self.own.iter().copied().find(|own| own.is_ipv4() == like.is_ipv4())
    }
}
