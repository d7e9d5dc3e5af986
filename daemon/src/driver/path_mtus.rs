//! The kernel's path MTU for each peer. A router can lower it at any time.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::Bound;

use overlay_director::foreign_address;
use overlay_forwarder::underlay::route::route_to;
use overlay_routing::gossip::MemberAuthority;

use crate::driver::DriverParts;

/// Members queried per round, in addition to new ones. Each query takes a socket; the largest cluster is covered
/// within 2 s.
const QUERIES_PER_ROUND: usize = 128;

/// The kernel's last answers; `None` where there was no route.
#[derive(Debug, Default)]
pub(super) struct PathMtus {
    known: BTreeMap<SocketAddr, Option<u16>>,
    last_queried: Option<SocketAddr>,
}

impl PathMtus {
    /// Queries the kernel again, and returns whether any path is new or has a different MTU.
    pub(super) fn refresh(&mut self, parts: &DriverParts) -> bool {
        let (config, view) = (parts.settings.config.load(), parts.gossip_view.view.load());
        let configured = config.members.iter().filter(|it| it.name != config.node.name).filter_map(|it| it.endpoint);
        let certified = view.members.iter().filter(|member| member.authority != MemberAuthority::Static);
        let foreign = config.peers.iter().filter_map(|peer| foreign_address(&parts.peer_table, peer)).map(|mut to| {
            // A peer behind a NAT changes its port, and the route stays the same.
            to.set_port(1);
            to
        });
        let members: BTreeSet<SocketAddr> =
            configured.chain(certified.filter_map(|member| member.endpoint)).chain(foreign).collect();
        let mark = config.plumbing.mark_socket;
        self.query_batch(&members, |to| route_to(to, mark).ok().map(|route| route.mtu))
    }

    fn query_batch(&mut self, members: &BTreeSet<SocketAddr>, mtu: impl Fn(SocketAddr) -> Option<u16>) -> bool {
        self.known.retain(|to, _| members.contains(to));
        let behind = self.last_queried.map_or(Bound::Unbounded, Bound::Excluded);
        let batch: Vec<SocketAddr> =
            members.range((behind, Bound::Unbounded)).chain(members).take(QUERIES_PER_ROUND).copied().collect();
        self.last_queried = batch.last().copied();
        let new = members.iter().filter(|to| !self.known.contains_key(*to)).copied();
        let asked: BTreeSet<SocketAddr> = new.chain(batch).collect();
        let mut refresh = false;
        for to in asked {
            let found = mtu(to);
            refresh |= self.known.insert(to, found) != Some(found);
        }
        refresh
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn members_are_asked_in_turn_and_a_smaller_mtu_is_noticed_within_a_round() {
        let address = |port: u16| SocketAddr::from(([192, 0, 2, 1], port));
        let members: BTreeSet<SocketAddr> = (1..=300).map(address).collect();
        let (mut mtus, asked) = (PathMtus::default(), Cell::new(0));
        let usual = |_: SocketAddr| {
            asked.set(asked.get() + 1);
            Some(1500)
        };
        assert!(mtus.query_batch(&members, usual), "all are new");
        assert_eq!(asked.take(), 300);
        assert!(!mtus.query_batch(&members, usual));
        assert_eq!(asked.take(), QUERIES_PER_ROUND);
        let smaller = |to: SocketAddr| Some(if to == address(7) { 1400 } else { 1500 });
        assert_eq!((0..3).filter(|_| mtus.query_batch(&members, smaller)).count(), 1);
        assert!(!mtus.query_batch(&BTreeSet::new(), usual));
    }
}
