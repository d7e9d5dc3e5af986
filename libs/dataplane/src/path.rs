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

use crate::end::End;
use crate::policy::pod_policy::FlowAge;
use crate::policy::{Decision, Inspection, LabelUse, Tuple};
use crate::reason::DropReason;
use crate::tables::{Route, Tables};
use crate::verdict::Origin;

/// Where an accepted packet goes.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) enum Exit {
    Peer(PeerIndex),
    Tun,
}

/// The path of a packet whose source is genuine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Path {
    pub(crate) exit: Exit,
    pub(crate) from: End,
    pub(crate) to: End,
    pub(crate) labels: LabelUse,
}

/// Finds the path of a packet, or the reason why it must be dropped.
#[inline]
pub(crate) fn find(tables: &Tables, origin: Origin, src: IpAddr, dst: IpAddr) -> Result<Path, DropReason> {
    let source = tables.owner(src);
    let target = tables.owner(dst);
    let path = |exit| {
        let ((from, to), labels) = classes(tables, (source, src), (target, dst));
        Path { exit, from, to, labels }
    };
    match origin {
        Origin::Tun => match (source, target) {
            _ if tables.spoke(src).is_some() && is_beyond_cluster(tables, target, dst) => Err(DropReason::Transit),
            (None, _) if tables.spoke(dst).is_some() => Err(DropReason::SpoofedSource),
            (Some(Route::Local), Some(Route::Peer(peer))) => {
                if tables.peer(peer).is_none() {
                    return Err(DropReason::UnknownPeer);
                }
                Ok(path(Exit::Peer(peer)))
            }
            (Some(Route::Local), Some(Route::Local)) => Ok(path(Exit::Tun)),
            (Some(Route::Local), None) if tables.in_pool(dst) => Err(DropReason::NoOwner),
            (Some(Route::Local), None) => Ok(path(Exit::Tun)),
            (None, Some(Route::Local)) if !tables.in_pool(src) => Ok(path(Exit::Tun)),
            _ => Err(DropReason::SpoofedSource),
        },
        Origin::Peer(peer) => {
            if tables.peer(peer).is_none() {
                return Err(DropReason::UnknownPeer);
            }
            if source != Some(Route::Peer(peer)) {
                return Err(DropReason::ForeignSource);
            }
            if target != Some(Route::Local) || tables.spoke(dst).is_some() && is_beyond_cluster(tables, source, src) {
                return Err(DropReason::Transit);
            }
            Ok(path(Exit::Tun))
        }
    }
}

/// Whether an address is outside, or belongs to a foreign peer that is not a spoke.
fn is_beyond_cluster(tables: &Tables, owner: Option<Route>, address: IpAddr) -> bool {
    let is_foreign = matches!(owner, Some(Route::Peer(peer)) if !tables.peer(peer).is_some_and(|peer| peer.member));
    is_foreign || tables.is_outside(address)
}

/// Classifies two addresses by their owners.
#[inline]
fn classes(
    tables: &Tables,
    (source, src): (Option<Route>, IpAddr),
    (target, dst): (Option<Route>, IpAddr),
) -> ((End, End), LabelUse) {
    let hops = if tables.spokes.is_empty() { [source, target] } else { [tables.next_hop(src), tables.next_hop(dst)] };
    ((end(tables, source, src), end(tables, target, dst)), label_use(tables, hops))
}

/// Whether label rules apply between these owners. They do not for an unauthenticated peer.
#[inline]
pub(crate) fn label_use(tables: &Tables, owners: [Option<Route>; 2]) -> LabelUse {
    let is_plain = |owner: Option<Route>| match owner {
        Some(Route::Peer(peer)) => !tables.peer(peer).is_some_and(|peer| peer.authenticated),
        Some(Route::Local) | None => false,
    };
    if owners.into_iter().any(is_plain) { LabelUse::Ignore } else { LabelUse::Count }
}

/// Classifies an address by its owner.
#[inline]
pub(crate) fn end(tables: &Tables, owner: Option<Route>, address: IpAddr) -> End {
    // All containers are in the pool.
    let of_member = || if tables.in_pool(address) { End::Member } else { End::Behind };
    match owner {
        Some(Route::Local) if tables.local.host.contains(&address) => End::Host,
        Some(Route::Local) if tables.is_foreign_spoke(address) => End::Foreign,
        Some(Route::Local) => of_member(),
        Some(Route::Peer(peer)) if tables.peer(peer).is_some_and(|peer| peer.member) => of_member(),
        Some(Route::Peer(_)) => End::Foreign,
        None => End::Outside,
    }
}

impl Tables {
    /// Whether the requests of an admitted connection have to be checked.
    #[must_use]
    pub fn inspection(&self, tuple: &Tuple) -> Inspection {
        if !self.policy.has_request_rules() {
            return Inspection::None;
        }
        let (ends, labels) = self.ends_of(tuple);
        self.policy.inspection(tuple, ends, labels)
    }

    /// The checks for those requests.
    #[must_use]
    pub fn request_checks(&self, tuple: &Tuple) -> Vec<RequestCheck> {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.request_checks(tuple, ends, labels)
    }

    /// The filter's decision about a connection that it has admitted before.
    #[must_use]
    pub fn decide_again(&self, tuple: &Tuple) -> Decision {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::Established)
    }

    /// The filter's decision about a new connection.
    pub(crate) fn decide_new(&self, tuple: &Tuple) -> Decision {
        let (ends, labels) = self.ends_of(tuple);
        self.policy.decide_aged(tuple, ends, labels, FlowAge::New)
    }

    pub(crate) fn ends_of(&self, tuple: &Tuple) -> ((End, End), LabelUse) {
        classes(self, (self.owner(tuple.src), tuple.src), (self.owner(tuple.dst), tuple.dst))
    }
}

const CACHE_SLOTS: usize = 64;

/// Caches the paths of recent address pairs, so that each packet of a train costs one comparison instead of two table
/// lookups.
///
/// Only successful lookups are cached, and only for one revision of the tables.
#[derive(Clone, Debug)]
pub(crate) struct PathCache([Cached; CACHE_SLOTS]);

#[derive(Clone, Copy, Debug)]
struct Cached {
    src: IpAddr,
    dst: IpAddr,
    origin: Origin,
    revision: Option<u64>,
    path: Path,
}

impl PathCache {
    pub(crate) fn new() -> Self {
        let nobody = IpAddr::V4(std::net::Ipv4Addr::UNSPECIFIED);
        let path = Path { exit: Exit::Tun, from: End::Outside, to: End::Outside, labels: LabelUse::Ignore };
        Self([Cached { src: nobody, dst: nobody, origin: Origin::Tun, revision: None, path }; CACHE_SLOTS])
    }

    /// Finds the path of a packet; see [`find`].
    #[inline]
    pub(crate) fn find(
        &mut self,
        tables: &Tables,
        origin: Origin,
        src: IpAddr,
        dst: IpAddr,
    ) -> Result<Path, DropReason> {
        let cached = &mut self.0[slot(src, dst)];
        if cached.revision == Some(tables.revision) && cached.src == src && cached.dst == dst && cached.origin == origin
        {
            return Ok(cached.path);
        }
        let path = find(tables, origin, src, dst)?;
        *cached = Cached { src, dst, origin, revision: Some(tables.revision), path };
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
            (prefix("10.42.1.0/24"), Route::Local),
            (prefix("192.168.7.0/24"), Route::Local),
            (prefix("192.168.8.0/24"), Route::Peer(H2)),
        ]);
        for (dst, to) in [
            ("10.42.1.1", End::Host),
            ("10.42.1.6", End::Member),
            ("192.168.7.9", End::Behind),
            ("192.168.8.9", End::Behind),
            ("192.0.2.9", End::Outside),
        ] {
            let path = find(&tables, Origin::Tun, ip("10.42.1.5"), ip(dst)).expect("a way");
            assert_eq!((path.from, path.to), (End::Member, to), "{dst}");
        }
    }
}
