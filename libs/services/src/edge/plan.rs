//! Finds the announcer of each edge address (the host that answers ARP for it), and the order in which others would take it over.
//!
//! Hosts that have the same records come to the same order. It prefers the hosts with the fewest addresses.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::HostId;
use overlay_wire::edge::EdgeRole;
use overlay_wire::neighbour::MacAddress;
use overlay_wire::prefix::to_bits;

/// A host, with what it has published about edge addresses.
#[derive(Debug, Clone, Copy)]
pub struct EdgeCandidate<'a> {
    /// Its id.
    pub host: HostId,
    /// Its name.
    pub name: &'a str,
    /// Whether it answers this host.
    pub is_reachable: bool,
    /// Its role for each address that it could announce.
    pub stances: &'a BTreeMap<IpAddr, EdgeRole>,
}

/// The announcer and standbys of an address.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EdgePlacement {
    /// The reachable host that has announced it last.
    pub announcer: Option<HostId>,
    /// Another reachable host that announces it too.
    pub rival: Option<HostId>,
    /// The greatest term that any host has published for it.
    pub term: u32,
    /// The other reachable candidates, in the order in which they would take over.
    pub standbys: Vec<HostId>,
    /// A machine outside the cluster that uses the address.
    pub blocked_by: Option<MacAddress>,
    /// Whether the addresses would be spread more evenly if the first standby had it.
    pub is_surplus: bool,
}

/// Places addresses. Each comes with the names of the hosts that may announce it; without any, all may.
#[must_use]
pub fn plan(addresses: &[(IpAddr, &[String])], candidates: &[EdgeCandidate<'_>]) -> BTreeMap<IpAddr, EdgePlacement> {
    let mut placements: BTreeMap<IpAddr, EdgePlacement> = addresses
        .iter()
        .map(|(address, allowed)| (*address, unordered_placement(*address, allowed, candidates)))
        .collect();
    let mut loads: BTreeMap<HostId, usize> = BTreeMap::new();
    for announcer in placements.values().filter_map(|placement| placement.announcer) {
        *loads.entry(announcer).or_default() += 1;
    }
    let load = |host: HostId| loads.get(&host).copied().unwrap_or(0);
    // Each host's extra load if an announcer failed, or if the addresses that have none were taken.
    let mut inherited: BTreeMap<(Option<HostId>, HostId), usize> = BTreeMap::new();
    for (address, placement) in &mut placements {
        let announcer = placement.announcer;
        let extra = |host: HostId| inherited.get(&(announcer, host)).copied().unwrap_or(0);
        placement.standbys.sort_by_cached_key(|host| (load(*host) + extra(*host), tie_breaker(*address, *host), *host));
        if let Some(first) = placement.standbys.first() {
            *inherited.entry((announcer, *first)).or_default() += 1;
            placement.is_surplus = announcer.is_some_and(|announcer| load(announcer) >= load(*first) + 2);
        }
    }
    placements
}

fn unordered_placement(address: IpAddr, allowed: &[String], candidates: &[EdgeCandidate<'_>]) -> EdgePlacement {
    let (mut placement, mut newest) = (EdgePlacement::default(), None);
    for candidate in candidates.iter().filter(|it| allowed.is_empty() || allowed.iter().any(|name| name == it.name)) {
        let Some(role) = candidate.stances.get(&address) else { continue };
        if let EdgeRole::Announcing { term } = role {
            placement.term = placement.term.max(*term);
        }
        if !candidate.is_reachable {
            continue;
        }
        match *role {
            EdgeRole::Announcing { term } => {
                let this = Some((term, Reverse(candidate.host)));
                placement.rival = newest.min(this).map(|(_, Reverse(host))| host);
                newest = newest.max(this);
            }
            EdgeRole::Standby => placement.standbys.push(candidate.host),
            EdgeRole::Blocked { by } => {
                placement.standbys.push(candidate.host);
                placement.blocked_by = Some(MacAddress(by));
            }
        }
    }
    EdgePlacement { announcer: newest.map(|(_, Reverse(host))| host), ..placement }
}

/// Mixes an address with a host, so that hosts with equal loads come in another order for each address.
fn tie_breaker(address: IpAddr, host: HostId) -> u64 {
    let fold = |bits: u128| (bits >> 64) as u64 ^ bits as u64;
    let mixed = (fold(to_bits(address)) ^ fold(u128::from_be_bytes(host.0))).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed ^ (mixed >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAMES: [&str; 3] = ["h0", "h1", "h2"];
    const ON: EdgeRole = EdgeRole::Announcing { term: 1 };

    fn address(n: u8) -> IpAddr {
        [192, 0, 2, n].into()
    }

    /// Three hosts and six addresses.
    fn placed(role: impl Fn(u8, u8) -> EdgeRole, down: Option<u8>, allowed: &[String]) -> Vec<EdgePlacement> {
        let roles = [0, 1, 2].map(|host| (0..6).map(|n| (address(n), role(host, n))).collect());
        let candidate = |host: u8| EdgeCandidate {
            host: HostId([host; 16]),
            name: NAMES[usize::from(host)],
            is_reachable: down != Some(host),
            stances: &roles[usize::from(host)],
        };
        let addresses: Vec<_> = (0..6).map(|n| (address(n), allowed)).collect();
        plan(&addresses, &[2, 0, 1].map(candidate)).into_values().collect()
    }

    fn firsts(placements: &[EdgePlacement]) -> [usize; 3] {
        [0, 1, 2].map(|host| placements.iter().filter(|it| it.standbys[0] == HostId([host; 16])).count())
    }

    #[test]
    fn new_addresses_and_those_of_a_failed_host_are_spread_evenly() {
        assert_eq!(firsts(&placed(|_, _| EdgeRole::Standby, None, &[])), [2, 2, 2]);
        let all_on_first = |host, _| if host == 0 { ON } else { EdgeRole::Standby };
        for down in [None, Some(0)] {
            assert_eq!(firsts(&placed(all_on_first, down, &[])), [0, 3, 3]);
        }
    }

    #[test]
    fn address_is_surplus_only_while_a_move_evens_the_loads() {
        let surplus = |owners: [u8; 6]| {
            let role = |host, n: u8| if owners[usize::from(n)] == host { ON } else { EdgeRole::Standby };
            placed(role, None, &[]).iter().any(|it| it.is_surplus)
        };
        assert!(surplus([0, 0, 0, 1, 1, 1]) && surplus([0, 0, 0, 1, 1, 2]) && !surplus([0, 0, 1, 1, 2, 2]));
    }

    #[test]
    fn newest_claim_of_an_allowed_and_reachable_host_counts() {
        let claims = |host, _| EdgeRole::Announcing { term: u32::from(host) + 1 };
        let announcer = |down, allowed: &[String]| placed(claims, down, allowed)[0].announcer.map(|host| host.0[0]);
        assert_eq!([announcer(None, &[]), announcer(Some(2), &[])], [Some(2), Some(1)]);
        assert_eq!(announcer(None, &["h0".to_owned()]), Some(0));
        assert_eq!(placed(claims, Some(2), &[])[0].term, 3);
    }
}
