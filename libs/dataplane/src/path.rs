//! The owners of a packet's two ends, which decide whether it may be here and where it goes.
//!
//! From the TUN the source must be this host's, or nobody's on its way to a local address (forwarded by the host). From a
//! peer the owner of the source must be exactly that peer and the destination must be here: nothing is ever passed on
//! for another owner. Egress gateways are the one exception, and `engine::egress` has it.
//!
//! The addresses of spokes count as this host's, but only towards the cluster.

use std::net::IpAddr;

use overlay_wire::PeerIndex;
use overlay_wire::policy::RequestCheck;

use crate::end::EndClass;
use crate::policy::pod_policy::FlowAge;
use crate::policy::{FilterDecision, FlowTuple, LabelUse, RequestInspection};
use crate::reason::DropReason;
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::PacketOrigin;

/// Where an accepted packet goes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum PathExit {
    Peer(PeerIndex),
    Tun,
}

/// The path of a packet whose source is genuine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct ResolvedPath {
    pub(crate) exit: PathExit,
    pub(crate) from: EndClass,
    pub(crate) to: EndClass,
    pub(crate) labels: LabelUse,
}

/// Finds the path of a packet, or the reason why it must be dropped.
#[inline]
pub(crate) fn find(
    tables: &PacketTables,
    origin: PacketOrigin,
    src: IpAddr,
    dst: IpAddr,
) -> Result<ResolvedPath, DropReason> {
    let source = tables.owner(src);
    let target = tables.owner(dst);
    let path = |exit| {
        let ((from, to), labels) = classes(tables, (source, src), (target, dst));
        ResolvedPath { exit, from, to, labels }
    };
    match origin {
        PacketOrigin::Tun => match (source, target) {
            _ if tables.spoke(src).is_some() && is_beyond_cluster(tables, target, dst) => Err(DropReason::Transit),
            (None, _) if tables.spoke(dst).is_some() => Err(DropReason::SpoofedSource),
            (Some(OwnerLocation::Local), Some(OwnerLocation::Peer(peer))) => {
                if tables.peer(peer).is_none() {
                    return Err(DropReason::UnknownPeer);
                }
                Ok(path(PathExit::Peer(peer)))
            }
            (Some(OwnerLocation::Local), Some(OwnerLocation::Local)) => Ok(path(PathExit::Tun)),
            (Some(OwnerLocation::Local), None) if tables.in_pool(dst) => Err(DropReason::NoOwner),
            (Some(OwnerLocation::Local), None) => Ok(path(PathExit::Tun)),
            (None, Some(OwnerLocation::Local)) if !tables.in_pool(src) => Ok(path(PathExit::Tun)),
            _ => Err(DropReason::SpoofedSource),
        },
        PacketOrigin::Peer(peer) => {
            if tables.peer(peer).is_none() {
                return Err(DropReason::UnknownPeer);
            }
            if source != Some(OwnerLocation::Peer(peer)) {
                return Err(DropReason::ForeignSource);
            }
            if target != Some(OwnerLocation::Local)
                || tables.spoke(dst).is_some() && is_beyond_cluster(tables, source, src)
            {
                return Err(DropReason::Transit);
            }
            Ok(path(PathExit::Tun))
        }
    }
}

/// Whether an address is outside, or belongs to a foreign peer that is not a spoke.
fn is_beyond_cluster(tables: &PacketTables, owner: Option<OwnerLocation>, address: IpAddr) -> bool {
    let is_foreign =
        matches!(owner, Some(OwnerLocation::Peer(peer)) if !tables.peer(peer).is_some_and(|peer| peer.member));
    is_foreign || tables.is_outside(address)
}

/// Classifies two addresses by their owners.
#[inline]
fn classes(
    tables: &PacketTables,
    (source, src): (Option<OwnerLocation>, IpAddr),
    (target, dst): (Option<OwnerLocation>, IpAddr),
) -> ((EndClass, EndClass), LabelUse) {
    let hops = if tables.spokes.is_empty() { [source, target] } else { [tables.next_hop(src), tables.next_hop(dst)] };
    ((end(tables, source, src), end(tables, target, dst)), label_use(tables, hops))
}

/// Whether label rules apply between these owners. They do not for an unauthenticated peer.
#[inline]
pub(crate) fn label_use(tables: &PacketTables, owners: [Option<OwnerLocation>; 2]) -> LabelUse {
    let is_plain = |owner: Option<OwnerLocation>| match owner {
        Some(OwnerLocation::Peer(peer)) => !tables.peer(peer).is_some_and(|peer| peer.authenticated),
        Some(OwnerLocation::Local) | None => false,
    };
    if owners.into_iter().any(is_plain) { LabelUse::Ignore } else { LabelUse::Count }
}

/// Classifies an address by its owner.
#[inline]
pub(crate) fn end(tables: &PacketTables, owner: Option<OwnerLocation>, address: IpAddr) -> EndClass {
    // All containers are in the pool.
    let of_member = || if tables.in_pool(address) { EndClass::Member } else { EndClass::Behind };
    match owner {
        Some(OwnerLocation::Local) if tables.local.host.contains(&address) => EndClass::Host,
        Some(OwnerLocation::Local) if tables.is_foreign_spoke(address) => EndClass::Foreign,
        Some(OwnerLocation::Local) => of_member(),
        Some(OwnerLocation::Peer(peer)) if tables.peer(peer).is_some_and(|peer| peer.member) => of_member(),
        Some(OwnerLocation::Peer(_)) => EndClass::Foreign,
        None => EndClass::Outside,
    }
}

impl PacketTables {
    /// Whether the requests of an admitted connection have to be checked.
    #[must_use]
    pub fn inspection(&self, tuple: &FlowTuple) -> RequestInspection {
        if !self.policy.has_request_rules() {
            return RequestInspection::None;
        }
        let (ends, labels) = self.ends_of(tuple);
        self.policy.inspection(tuple, ends, labels)
    }

    /// The checks for those requests.
    #[must_use]
    pub fn request_checks(&self, tuple: &FlowTuple) -> Vec<RequestCheck> {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.request_checks(tuple, ends, labels)
    }

    /// The filter's decision about a connection that it has admitted before.
    #[must_use]
    pub fn decide_again(&self, tuple: &FlowTuple) -> FilterDecision {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::Established)
    }

    /// The filter's decision about a new connection.
    pub(crate) fn decide_new(&self, tuple: &FlowTuple) -> FilterDecision {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::New)
    }

    pub(crate) fn ends_of(&self, tuple: &FlowTuple) -> ((EndClass, EndClass), LabelUse) {
        classes(self, (self.owner(tuple.src), tuple.src), (self.owner(tuple.dst), tuple.dst))
    }
}

const CACHE_SLOTS: usize = 64;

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
    revision: Option<u64>,
    path: ResolvedPath,
}

impl PathCache {
    pub(crate) fn new() -> Self {
        let nobody = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);
        let path = ResolvedPath {
            exit: PathExit::Tun,
            from: EndClass::Outside,
            to: EndClass::Outside,
            labels: LabelUse::Ignore,
        };
        Self([CachedPath { src: nobody, dst: nobody, origin: PacketOrigin::Tun, revision: None, path }; CACHE_SLOTS])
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
        let cached = &mut self.0[slot(src, dst)];
        if cached.revision == Some(tables.revision) && cached.src == src && cached.dst == dst && cached.origin == origin
        {
            return Ok(cached.path);
        }
        let path = find(tables, origin, src, dst)?;
        *cached = CachedPath { src, dst, origin, revision: Some(tables.revision), path };
        Ok(path)
    }
}

#[inline]
fn slot(src: IpAddr, dst: IpAddr) -> usize {
    let low = |ip: IpAddr| match ip {
        IpAddr::V4(v4) => u32::from(v4),
        IpAddr::V6(v6) => u128::from(v6) as u32,
    };
    let mix = low(src) ^ low(dst).rotate_left(3);
    (mix.wrapping_mul(0x9e37_79b9) >> 26) as usize & (CACHE_SLOTS - 1)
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
