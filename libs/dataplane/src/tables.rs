//! The immutable snapshot one batch of packets is decided with.

use std::net::IpAddr;

use overlay_routing::fib::Fib;
use overlay_wire::{Mtu, PeerIndex, Prefix, metadata};

use crate::egress::EgressTable;
pub use crate::end::OwnerLocation;
use crate::policy::CompiledPolicy;
use crate::rate::RateTable;

/// A peer for whose addresses this host speaks in the cluster. It is like a local container whose link is a tunnel.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Spoke {
    /// The peer.
    pub peer: PeerIndex,
    /// Its kind.
    pub kind: SpokeKind,
}

/// The kind of a [`Spoke`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SpokeKind {
    /// A device.
    Device,
    /// A foreign peer's network that this host announces.
    Network,
}

/// The packet path's view of one peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PeerInfo {
    /// The peer's name in output.
    pub name: String,
    /// The largest inner packet that reaches the peer in one piece.
    pub inner_mtu: Mtu,
    /// The MTU for the MSS clamp: the inner MTU, or less where the peer's padding would exceed the path.
    pub tcp_mtu: Mtu,
    /// Whether the peer's packets are authenticated, so that identity rules may match them.
    pub authenticated: bool,
    /// Whether the peer is a member of the cluster; a foreign peer is not.
    pub member: bool,
}

/// The addresses of this host.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LocalAddresses {
    /// The host's own overlay addresses (the containers' gateway), one per family.
    pub host: Vec<IpAddr>,
    /// The prefixes the host's containers live in.
    pub prefixes: Vec<Prefix>,
    /// The prefixes the whole overlay lives in.
    pub pool: Vec<Prefix>,
    /// The prefixes behind the host that it announces.
    pub announced: Vec<Prefix>,
    /// The podCIDRs of Kubernetes nodes that are still on flannel. They are [`OwnerLocation::Local`], because this host's kernel leads there.
    pub unmoved: Vec<Prefix>,
}

/// Everything a packet is decided with, built whole by the daemon and swapped whole.
#[derive(Clone, Debug, Default)]
pub struct PacketTables {
    /// The claim on each overlay address; [`PacketTables::owner`] gives the actual owner.
    pub owners: Fib<OwnerLocation>,
    /// The prefixes of spokes. `owners` has their peers too.
    pub spokes: Fib<Spoke>,
    /// The networks that this host reaches without the overlay. Outside the pool no peer owns an address in them.
    pub protected: Fib<()>,
    /// The packet filter.
    pub policy: CompiledPolicy,
    /// Changes with every snapshot in which `policy`, `owners`, `protected`, `local` or a peer's index or membership
    /// changed. The filter's decisions and the paths of packets are valid for one revision.
    pub revision: u64,
    /// The peers, by [`PeerIndex`].
    pub peers: Vec<PeerInfo>,
    /// This host's addresses.
    pub local: LocalAddresses,
    /// Rate limits. Changing them does not change `revision`.
    pub rates: RateTable,
    /// Which containers leave through a gateway.
    pub egress: EgressTable,
    /// The ranges of the pool in which only owned addresses belong to the overlay.
    pub spare_pool: Vec<Prefix>,
    /// The link-local and metadata addresses that containers may call through this host.
    pub link_local: Vec<IpAddr>,
    /// Whether this host is a Kubernetes node.
    pub is_node: bool,
    /// The addresses of the cluster's HTTP proxies. Each stands for many clients, and so gets a larger share of the flow table.
    pub proxies: Vec<IpAddr>,
}

impl PacketTables {
    /// The owner of an address; `None` for the outside. The addresses of spokes are this host's.
    #[inline]
    #[must_use]
    pub fn owner(&self, address: IpAddr) -> Option<OwnerLocation> {
        if self.spoke(address).is_some() { Some(OwnerLocation::Local) } else { self.next_hop(address) }
    }

    /// The same with the peers of spokes.
    #[inline]
    pub(crate) fn next_hop(&self, address: IpAddr) -> Option<OwnerLocation> {
        self.owners
            .lookup(address)
            .copied()
            .filter(|route| *route == OwnerLocation::Local || !self.is_protected(address))
    }

    /// The peer behind an address, if it is a spoke.
    #[inline]
    #[must_use]
    pub fn spoke(&self, address: IpAddr) -> Option<PeerIndex> {
        if self.spokes.is_empty() { None } else { self.find_spoke(address).map(|spoke| spoke.peer) }
    }

    /// Whether an address is in a foreign peer's network that this host announces.
    #[inline]
    pub(crate) fn is_foreign_spoke(&self, address: IpAddr) -> bool {
        self.spoke_kind(address) == Some(SpokeKind::Network)
    }

    /// The kind of spoke that has an address.
    #[inline]
    pub(crate) fn spoke_kind(&self, address: IpAddr) -> Option<SpokeKind> {
        if self.spokes.is_empty() { None } else { self.find_spoke(address).map(|spoke| spoke.kind) }
    }

    /// A more specific prefix of another owner, or a network of the host itself, takes addresses away from a spoke.
    #[inline(never)]
    fn find_spoke(&self, address: IpAddr) -> Option<Spoke> {
        self.spokes
            .lookup(address)
            .copied()
            .filter(|spoke| self.next_hop(address) == Some(OwnerLocation::Peer(spoke.peer)))
    }

    /// Whether the host's own routes lead to an address, whichever peer claims it.
    #[inline]
    #[must_use]
    pub fn is_protected(&self, address: IpAddr) -> bool {
        !self.protected.is_empty() && !self.in_pool(address) && self.protected.lookup(address).is_some()
    }

    /// Whether an address is outside the cluster. A member's default route does not make it that member's.
    #[must_use]
    pub fn is_outside(&self, address: IpAddr) -> bool {
        let is_unclaimed = || self.owners.lookup_entry(address).is_none_or(|(prefix, _)| prefix.is_default_route());
        !self.in_pool(address) && (is_unclaimed() || self.owner(address).is_none())
    }

    /// Whether an address belongs to the overlay. Outside the spare ranges it need not have an owner.
    #[must_use]
    pub fn in_pool(&self, address: IpAddr) -> bool {
        let is_owned_in = |range: &Prefix| {
            range.contains(address) && self.owners.lookup_entry(address).is_some_and(|(prefix, _)| range.covers(prefix))
        };
        self.local.pool.iter().chain(&self.local.prefixes).any(|prefix| prefix.contains(address))
            || self.spare_pool.iter().any(is_owned_in)
    }

    /// Whether an address passes the early checks although its kind is refused: it is `allowed`, or the pool happens to hold the
    /// address of a metadata service.
    pub(crate) fn may_call_reserved(&self, address: IpAddr, allowed: &[IpAddr]) -> bool {
        allowed.contains(&address) || metadata::contains(address) && self.in_pool(address)
    }

    /// Whether an address is the one behind which a Kubernetes node masks outside clients: the third of a prefix in the pool.
    pub(crate) fn is_gateway_address(&self, address: IpAddr) -> bool {
        self.in_pool(address)
            && self.owners.lookup_entry(address).is_some_and(|(prefix, _)| prefix.nth(3) == Some(address))
    }

    /// The peer at `index`.
    #[inline]
    #[must_use]
    pub fn peer(&self, index: PeerIndex) -> Option<&PeerInfo> {
        self.peers.get(index.0 as usize)
    }

    /// Whether a peer is a member of the cluster.
    #[inline]
    pub(crate) fn is_member(&self, peer: PeerIndex) -> bool {
        self.peer(peer).is_some_and(|peer| peer.member)
    }

    /// The name of the owner of a route, in output.
    #[must_use]
    pub fn peer_name(&self, route: OwnerLocation) -> String {
        match route {
            OwnerLocation::Local => "this host".to_owned(),
            OwnerLocation::Peer(peer) => {
                self.peer(peer).map_or_else(|| format!("peer {}", peer.0), |peer| peer.name.clone())
            }
        }
    }

    /// Whether an address belongs to this host's containers: not to the host itself, and not to a network behind it.
    #[must_use]
    pub fn is_own_container(&self, address: IpAddr) -> bool {
        let local = &self.local;
        self.owners.lookup(address) == Some(&OwnerLocation::Local)
            && !local.host.contains(&address)
            && !local.announced.iter().any(|prefix| prefix.contains(address))
            && !self.is_on_flannel(address)
    }

    /// Whether packets to an address go no further than a container of this host. Those to a gateway address leave it again.
    #[must_use]
    pub fn ends_in_container(&self, address: IpAddr) -> bool {
        self.is_own_container(address) && !self.is_gateway_address(address)
    }

    /// Whether an address belongs to a Kubernetes node that has not moved over from flannel yet.
    #[must_use]
    pub fn is_on_flannel(&self, address: IpAddr) -> bool {
        self.local.unmoved.iter().any(|prefix| prefix.contains(address))
    }

    /// The host's address in the family of `like`, used as the source of its own replies.
    #[must_use]
    pub fn host_address(&self, like: IpAddr) -> Option<IpAddr> {
        self.local.host.iter().copied().find(|address| address.is_ipv4() == like.is_ipv4())
    }
}
