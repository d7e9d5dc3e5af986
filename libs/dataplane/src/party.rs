//! Tells who is at an address. The filter, `trace`, `policy test` and `exposure` all take the ends of a flow from here.

use std::net::IpAddr;

use crate::end::{EndClass, OwnerLocation};
use crate::tables::{PacketTables, SpokeKind};

/// The kind of machine at an address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum PartyKind {
    /// A container, or one of the addresses that stand in for a host's clients.
    Container,
    /// A host of the cluster, at any of its addresses.
    Host,
    /// A device.
    Device,
    /// A machine in a network that a host announces.
    Network,
    /// A foreign peer of this host, or a machine behind it.
    ForeignPeer,
    /// Anything else.
    Outside,
}

/// The machine at an address.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Party {
    /// Its kind.
    pub kind: PartyKind,
    /// The host that it is, or is on or behind, or the foreign peer. A spoke is behind this host.
    pub location: Option<OwnerLocation>,
}

impl PacketTables {
    /// Tells who is at an address.
    #[must_use]
    pub fn party(&self, address: IpAddr) -> Party {
        match self.policy.underlay().host(address) {
            Some(host) => Party { kind: PartyKind::Host, location: Some(host.location) },
            None => self.routed_party(address),
        }
    }

    /// The same by the overlay's routes alone, for which a host's underlay address is like its neighbours'.
    #[must_use]
    pub fn routed_party(&self, address: IpAddr) -> Party {
        let location = self.owner(address);
        let kind = match (location, self.spoke_kind(address)) {
            (None, _) => PartyKind::Outside,
            (_, Some(SpokeKind::Network)) => PartyKind::ForeignPeer,
            (Some(OwnerLocation::Peer(peer)), _) if !self.is_member(peer) => PartyKind::ForeignPeer,
            _ if self.local.host.contains(&address) => PartyKind::Host,
            _ if !self.in_pool(address) => PartyKind::Network,
            (_, Some(SpokeKind::Device)) => PartyKind::Device,
            _ if self.policy.device_name(address).is_some() => PartyKind::Device,
            _ if self.policy.is_host_address(address) => PartyKind::Host,
            _ => PartyKind::Container,
        };
        Party { kind, location }
    }

    /// The class of one end of a flow in this host's filter.
    pub(crate) fn end_class(&self, address: IpAddr, other_end: IpAddr) -> EndClass {
        if self.is_guarded_against(address, other_end) {
            return EndClass::Host;
        }

        let Party { kind, location } = self.routed_party(address);
        match kind {
            PartyKind::Host if self.local.host.contains(&address) && location == Some(OwnerLocation::Local) => {
                EndClass::Host
            }
            // Only another host knows which of its ports are open.
            PartyKind::Host | PartyKind::Container | PartyKind::Device => EndClass::Member,
            PartyKind::Network => EndClass::Behind,
            PartyKind::ForeignPeer => EndClass::Foreign,
            PartyKind::Outside => EndClass::Outside,
        }
    }

    /// Whether an address is a host's on the underlay, and this filter is the last that sees a caller from a tunnel before that host.
    /// That holds for this host, and for members in a network that it announces.
    fn is_guarded_against(&self, address: IpAddr, caller: IpAddr) -> bool {
        let Some(host) = self.policy.underlay().host(address) else { return false };
        let is_last = host.location == OwnerLocation::Local || host.is_announced && host.is_carried;
        is_last && matches!(self.next_hop(caller), Some(OwnerLocation::Peer(_))) && !self.proxies.contains(&caller)
    }

    /// Whether the calls of an address to other hosts' underlay addresses are carried.
    ///
    /// The addresses `.1` to `.3` stand for the host and for outside clients. A proxy calls only the servers that its sites name,
    /// and the hosts of those need not know the sites.
    pub(crate) fn is_carried_caller(&self, address: IpAddr) -> bool {
        let is_reserved = |own: &overlay_wire::Prefix| (1..=3).any(|number| own.nth(number) == Some(address));
        self.routed_party(address) == Party { kind: PartyKind::Container, location: Some(OwnerLocation::Local) }
            && self.is_own_container(address)
            && !self.local.prefixes.iter().any(is_reserved)
            && !self.proxies.contains(&address)
    }
}
