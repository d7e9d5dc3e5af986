//! Looks up the owners of a packet's two addresses, which decide whether it may be here and where it goes.
//!
//! - A packet from the TUN must have a source that this host owns. The exception is a packet that the host forwards
//!   from the outside to a local address.
//! - A packet from a peer must have a source that this very peer owns, and a destination on this host. Nothing is passed
//!   on to another owner.
//! - The addresses of spokes count as this host's, but only towards the cluster.
//!
//! There are two exceptions. Calls from containers to other hosts' underlay addresses are [carried](crate::underlay) through the
//! tunnel, and `engine::egress` handles the packets that go through an egress gateway.

use std::net::{IpAddr, Ipv4Addr};

use overlay_wire::PeerIndex;
use overlay_wire::policy::RequestCheck;

use crate::end::EndClass;
use crate::policy::pod_policy::FlowAge;
use crate::policy::{FilterDecision, FlowTuple, LabelUse, RequestInspection};
use crate::reason::DropReason;
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::PacketOrigin;

/// Slots in a [`PathCache`]. [`cache_slot`] yields six bits.
const CACHE_SLOTS: usize = 64;

/// The next hop of an accepted packet.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum PathExit {
    Peer(PeerIndex),
    Tun,
}

/// The part that a packet may have in a call that is carried to an underlay address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum CarriedLeg {
    /// From a local container to another host.
    Call,
    /// From another host's container to this host.
    Arrival,
    /// From the called host, on either of the two.
    Reply,
}

/// The path of a packet whose source is genuine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ResolvedPath {
    pub(crate) exit: PathExit,
    pub(crate) from: EndClass,
    pub(crate) to: EndClass,
    pub(crate) labels: LabelUse,
    /// If it is set, the path holds only for the packets of a carried flow. The others take that of [`by_routes`].
    pub(crate) leg: Option<CarriedLeg>,
}

/// The filter's view of a flow's two addresses.
#[derive(Clone, Copy)]
pub(crate) struct FlowClasses {
    /// The classes of source and destination, in the form that the filter takes.
    pub(crate) ends: (EndClass, EndClass),
    pub(crate) labels: LabelUse,
}

/// The source or destination of a packet.
#[derive(Clone, Copy)]
struct PacketEnd {
    address: IpAddr,
    /// `None` if nobody owns the address.
    owner: Option<OwnerLocation>,
}

impl PacketEnd {
    #[inline]
    fn look_up(tables: &PacketTables, address: IpAddr) -> Self {
        Self { address, owner: tables.owner(address) }
    }
}

/// Finds the path of a packet, or the reason why it must be dropped.
#[inline]
pub(crate) fn find(
    tables: &PacketTables,
    origin: PacketOrigin,
    src: IpAddr,
    dst: IpAddr,
) -> Result<ResolvedPath, DropReason> {
    carried(tables, origin, src, dst).map_or_else(|| by_routes(tables, origin, src, dst), Ok)
}

/// The path of a flow's first packet, or the reason why it must be dropped.
pub(crate) fn of_new_flow(
    tables: &PacketTables,
    origin: PacketOrigin,
    tuple: &FlowTuple,
) -> Result<ResolvedPath, DropReason> {
    let path = carried(tables, origin, tuple.src, tuple.dst).filter(|path| path.opens_carried_flow(tables, tuple));
    path.map_or_else(|| by_routes(tables, origin, tuple.src, tuple.dst), Ok)
}

impl ResolvedPath {
    /// Whether a flow that begins on this path is carried.
    pub(crate) fn opens_carried_flow(&self, tables: &PacketTables, tuple: &FlowTuple) -> bool {
        match self.leg {
            Some(CarriedLeg::Call) => {
                let called = (tuple.dst, tuple.dst_port).into();
                !tables.policy.underlay().host(tuple.dst).is_some_and(|host| host.is_direct(tuple.protocol, called))
            }
            Some(CarriedLeg::Arrival) => true,
            // No flow begins at an underlay address through a tunnel.
            Some(CarriedLeg::Reply) | None => false,
        }
    }
}

/// The path of a packet between a container and another host's underlay address, if such calls are carried.
#[inline]
fn carried(tables: &PacketTables, origin: PacketOrigin, src: IpAddr, dst: IpAddr) -> Option<ResolvedPath> {
    let host_at = |address| tables.policy.underlay().host(address).filter(|host| host.is_carried);
    let (host, container, is_call) = match (host_at(src), host_at(dst)) {
        (None, Some(host)) => (host.location, src, true),
        (Some(host), None) => (host.location, dst, false),
        _ => return None,
    };

    let home = tables.next_hop(container);
    let (peer, leaves, call_leg) = match (host, home?) {
        (OwnerLocation::Peer(peer), OwnerLocation::Local) if tables.is_carried_caller(container) => {
            (peer, is_call, CarriedLeg::Call)
        }
        (OwnerLocation::Local, OwnerLocation::Peer(peer))
            if tables.in_pool(container) && !tables.proxies.contains(&container) =>
        {
            (peer, !is_call, CarriedLeg::Arrival)
        }
        _ => return None,
    };
    let (expected, exit) =
        if leaves { (PacketOrigin::Tun, PathExit::Peer(peer)) } else { (PacketOrigin::Peer(peer), PathExit::Tun) };

    (origin == expected && tables.is_member(peer)).then(|| ResolvedPath {
        exit,
        from: tables.end_class(src, dst),
        to: tables.end_class(dst, src),
        labels: label_use(tables, [Some(host), home]),
        leg: Some(if is_call { call_leg } else { CarriedLeg::Reply }),
    })
}

/// Finds the path of a packet by the owners of its addresses.
#[inline]
pub(crate) fn by_routes(
    tables: &PacketTables,
    origin: PacketOrigin,
    src: IpAddr,
    dst: IpAddr,
) -> Result<ResolvedPath, DropReason> {
    let src = PacketEnd::look_up(tables, src);
    let dst = PacketEnd::look_up(tables, dst);

    let exit = match origin {
        PacketOrigin::Tun => exit_from_tun(tables, src, dst)?,
        PacketOrigin::Peer(peer) => exit_from_peer(tables, peer, src, dst)?,
    };

    let FlowClasses { ends: (from, to), labels } = classify_ends(tables, src, dst);
    Ok(ResolvedPath { exit, from, to, labels, leg: None })
}

#[inline]
fn exit_from_tun(tables: &PacketTables, src: PacketEnd, dst: PacketEnd) -> Result<PathExit, DropReason> {
    // A spoke may send only into the cluster.
    if tables.spoke(src.address).is_some() && is_beyond_cluster(tables, dst) {
        return Err(DropReason::Transit);
    }

    match (src.owner, dst.owner) {
        // The outside may reach local containers, but not spokes.
        (None, _) if tables.spoke(dst.address).is_some() => Err(DropReason::SpoofedSource),
        (Some(OwnerLocation::Local), Some(OwnerLocation::Peer(peer))) => {
            if tables.peer(peer).is_none() {
                return Err(DropReason::UnknownPeer);
            }
            Ok(PathExit::Peer(peer))
        }
        (Some(OwnerLocation::Local), Some(OwnerLocation::Local)) => Ok(PathExit::Tun),
        // An overlay address without an owner is unreachable. Any other is outside, and the host's kernel routes it.
        (Some(OwnerLocation::Local), None) if tables.in_pool(dst.address) => Err(DropReason::NoOwner),
        (Some(OwnerLocation::Local), None) => Ok(PathExit::Tun),
        // The host has forwarded the packet from the outside, so its source cannot be an overlay address.
        (None, Some(OwnerLocation::Local)) if !tables.in_pool(src.address) => Ok(PathExit::Tun),
        _ => Err(DropReason::SpoofedSource),
    }
}

#[inline]
fn exit_from_peer(
    tables: &PacketTables,
    peer: PeerIndex,
    src: PacketEnd,
    dst: PacketEnd,
) -> Result<PathExit, DropReason> {
    if tables.peer(peer).is_none() {
        return Err(DropReason::UnknownPeer);
    }
    if src.owner != Some(OwnerLocation::Peer(peer)) {
        return Err(DropReason::ForeignSource);
    }
    if dst.owner != Some(OwnerLocation::Local) {
        return Err(DropReason::Transit);
    }
    // A spoke may be reached only from the cluster.
    if tables.spoke(dst.address).is_some() && is_beyond_cluster(tables, src) {
        return Err(DropReason::Transit);
    }

    Ok(PathExit::Tun)
}

/// Whether an address is outside, or belongs to a foreign peer that is not a spoke.
fn is_beyond_cluster(tables: &PacketTables, end: PacketEnd) -> bool {
    let is_foreign = matches!(end.owner, Some(OwnerLocation::Peer(peer)) if !tables.is_member(peer));
    is_foreign || tables.is_outside(end.address)
}

#[inline]
fn classify_ends(tables: &PacketTables, src: PacketEnd, dst: PacketEnd) -> FlowClasses {
    // A spoke's addresses count as local, but its own tunnel decides whether its packets are authenticated.
    let next_hops = if tables.spokes.is_empty() {
        [src.owner, dst.owner]
    } else {
        [tables.next_hop(src.address), tables.next_hop(dst.address)]
    };

    let ends = (tables.end_class(src.address, dst.address), tables.end_class(dst.address, src.address));
    FlowClasses { ends, labels: label_use(tables, next_hops) }
}

/// Whether label rules apply between these owners. They do not if either is an unauthenticated peer.
#[inline]
pub(crate) fn label_use(tables: &PacketTables, owners: [Option<OwnerLocation>; 2]) -> LabelUse {
    if owners.into_iter().any(|owner| is_unauthenticated(tables, owner)) { LabelUse::Ignore } else { LabelUse::Count }
}

#[inline]
fn is_unauthenticated(tables: &PacketTables, owner: Option<OwnerLocation>) -> bool {
    match owner {
        Some(OwnerLocation::Peer(peer)) => !tables.peer(peer).is_some_and(|peer| peer.authenticated),
        Some(OwnerLocation::Local) | None => false,
    }
}

impl PacketTables {
    /// Whether the requests of an admitted connection have to be checked.
    #[must_use]
    pub fn inspection(&self, tuple: &FlowTuple) -> RequestInspection {
        if !self.policy.has_request_rules() {
            return RequestInspection::None;
        }
        let FlowClasses { ends, labels } = self.classify(tuple);
        self.policy.inspection(tuple, ends, labels)
    }

    /// The checks for the requests of an admitted connection.
    #[must_use]
    pub fn request_checks(&self, tuple: &FlowTuple) -> Vec<RequestCheck> {
        let FlowClasses { ends, labels } = self.classify(tuple);
        self.policy.request_checks(tuple, ends, labels)
    }

    /// The filter's decision about a connection that it has admitted before.
    #[must_use]
    pub fn decide_again(&self, tuple: &FlowTuple) -> FilterDecision {
        let FlowClasses { ends, labels } = self.classify(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::Established)
    }

    /// The filter's decision about a new connection.
    pub(crate) fn decide_new(&self, tuple: &FlowTuple) -> FilterDecision {
        let FlowClasses { ends, labels } = self.classify(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::New)
    }

    /// The host to whose underlay address a new flow is carried, from a local container or from another host's.
    #[must_use]
    pub fn carried_to(&self, tuple: &FlowTuple) -> Option<OwnerLocation> {
        let called = (tuple.dst, tuple.dst_port).into();
        let host = self.policy.underlay().host(tuple.dst).filter(|host| !host.is_direct(tuple.protocol, called))?;
        let origin = match self.owner(tuple.src)? {
            OwnerLocation::Local => PacketOrigin::Tun,
            OwnerLocation::Peer(peer) => PacketOrigin::Peer(peer),
        };
        of_new_flow(self, origin, tuple).ok()?.leg.map(|_| host.location)
    }

    /// Classifies the two addresses of a flow, without checking that it has a path.
    pub(crate) fn classify(&self, tuple: &FlowTuple) -> FlowClasses {
        classify_ends(self, PacketEnd::look_up(self, tuple.src), PacketEnd::look_up(self, tuple.dst))
    }
}

/// Caches the paths of recent address pairs, so that each packet of a train costs one comparison instead of two table
/// lookups.
///
/// Only successful lookups are cached, and only for one revision of the tables.
#[derive(Clone, Debug)]
pub(crate) struct PathCache([CachedPath; CACHE_SLOTS]);

#[derive(Clone, Copy, Debug)]
struct CachedPath {
    src: IpAddr,
    dst: IpAddr,
    origin: PacketOrigin,
    /// `None` while the slot is empty.
    revision: Option<u64>,
    path: ResolvedPath,
}

impl PathCache {
    pub(crate) fn new() -> Self {
        let unspecified = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
        let path = ResolvedPath {
            exit: PathExit::Tun,
            from: EndClass::Outside,
            to: EndClass::Outside,
            labels: LabelUse::Ignore,
            leg: None,
        };
        let empty = CachedPath { src: unspecified, dst: unspecified, origin: PacketOrigin::Tun, revision: None, path };
        Self([empty; CACHE_SLOTS])
    }

    /// Finds the path of a packet; see [`find`].
    #[inline]
    pub(crate) fn find(
        &mut self,
        tables: &PacketTables,
        origin: PacketOrigin,
        src: IpAddr,
        dst: IpAddr,
    ) -> Result<ResolvedPath, DropReason> {
        let cached = &mut self.0[cache_slot(src, dst)];
        if cached.revision == Some(tables.revision) && cached.src == src && cached.dst == dst && cached.origin == origin
        {
            return Ok(cached.path);
        }

        let path = find(tables, origin, src, dst)?;
        *cached = CachedPath { src, dst, origin, revision: Some(tables.revision), path };
        Ok(path)
    }
}

/// Chooses a slot by Fibonacci hashing. The rotation makes the two directions of a flow hash differently.
#[inline]
fn cache_slot(src: IpAddr, dst: IpAddr) -> usize {
    let mix = low_bits(src) ^ low_bits(dst).rotate_left(3);
    (mix.wrapping_mul(0x9e37_79b9) >> 26) as usize & (CACHE_SLOTS - 1)
}

#[inline]
fn low_bits(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(v4) => u32::from(v4),
        IpAddr::V6(v6) => u128::from(v6) as u32,
    }
}

#[cfg(test)]
mod tests {
    use overlay_routing::fib::Fib;

    use super::*;
    use crate::testing::{H2, ip, prefix, tables};

    #[test]
    fn what_a_member_announces_outside_the_pool_is_behind_it() {
        let mut tables = tables("default members");
        tables.owners = Fib::build(vec![
            (prefix("10.42.1.0/24"), OwnerLocation::Local),
            (prefix("192.168.7.0/24"), OwnerLocation::Local),
            (prefix("192.168.8.0/24"), OwnerLocation::Peer(H2)),
        ]);
        for (dst, to) in [
            ("10.42.1.1", EndClass::Host),
            ("10.42.1.6", EndClass::Member),
            ("192.168.7.9", EndClass::Behind),
            ("192.168.8.9", EndClass::Behind),
            ("192.0.2.9", EndClass::Outside),
        ] {
            let path = find(&tables, PacketOrigin::Tun, ip("10.42.1.5"), ip(dst)).expect("a way");
            assert_eq!((path.from, path.to), (EndClass::Member, to), "{dst}");
        }
    }
}
