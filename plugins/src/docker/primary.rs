//! The primary link of a Docker container ([`crate::primary`]), and the routes that its links are given.
//!
//! dockerd moves the default route and the ports by itself. We supply the routes to other hosts, in case one of
//! Docker's own bridges has the default route. They can be given only once, at Join, they have no metric, and no two
//! may be equal. So a better link gets the same addresses split into smaller prefixes: the longest prefix wins, and
//! when that link is disconnected the next link's routes take over.

use overlay_wire::Prefix;

use super::dockerd::DockerContainer;
use super::state::{ClusterMapping, EndpointRecord, NetworkRecord, PluginState};
use crate::primary::LinkRank;

/// The maximum number of times routes are halved. A block is an eighth of a host's prefix, and routes to blocks must
/// remain the longest.
const MAX_SPLITS: u8 = 2;

impl NetworkRecord {
    fn rank(&self, priority: i64) -> LinkRank {
        LinkRank {
            priority,
            internal: self.internal,
            default: self.cluster == ClusterMapping::Default,
            families: [true, false]
                .into_iter()
                .filter(|ipv4| self.gateways.iter().any(|(pool, _)| pool.is_ipv4() == *ipv4))
                .count(),
            network: self.name.as_deref().or(self.cluster.name()).unwrap_or_default().to_owned(),
        }
    }

    /// Its rank in dockerd's choice of gateway, which does not treat the `default` network specially.
    pub(super) fn sort_key(&self, priority: i64) -> impl Ord + use<> {
        LinkRank { default: false, ..self.rank(priority) }.sort_key()
    }

    /// Its rank for the routes to other hosts. Without those routes, a link into `default` could not reach other hosts.
    fn rank_for_routes(&self, priority: i64) -> impl Ord + use<> {
        (self.cluster != ClusterMapping::Default, self.sort_key(priority))
    }
}

impl PluginState {
    /// The other endpoints in a sandbox.
    pub(super) fn other_endpoints<'a>(
        &'a self,
        id: &'a str,
        sandbox: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a EndpointRecord)> {
        let is_beside = move |one: &EndpointRecord| !sandbox.is_empty() && one.sandbox.as_deref() == Some(sandbox);
        self.endpoints.iter().filter(move |(other, one)| *other != id && !one.deleted && is_beside(one))
    }

    /// Whether an endpoint is its container's primary link. Only there can everyone reach its services, including the
    /// host's checks.
    ///
    /// Among links that are not `ranked`, the one with the routes stays primary.
    pub(super) fn is_primary(&self, id: &str) -> bool {
        let Some(own) = self.endpoints.get(id) else { return false };
        let Some(sandbox) = &own.sandbox else { return false };
        let links = || self.other_endpoints(id, sandbox).map(|(id, one)| (id.as_str(), one)).chain([(id, own)]);
        let placed =
            links().filter_map(|(id, one)| Some(((self.network(&one.network)?.sort_key(one.priority), id), one)));
        let Some(((_, best), link)) = placed.min_by(|a, b| a.0.cmp(&b.0)) else { return false };
        let chosen = links().find(|(_, one)| !link.ranked && !one.ranked && one.leads);
        chosen.map_or(best, |(id, _)| id) == id
    }

    /// The number of times a joining endpoint's routes to other hosts are halved; `None` if it gets none.
    pub(super) fn splits_for(&self, id: &str, sandbox: &str, container: Option<&DockerContainer>) -> Option<u8> {
        let network = &self.endpoints.get(id)?.network;
        let rank_of = |network: &str| {
            let known = self.network(network)?;
            let priority = container.and_then(|container| container.priority_in(network, known));
            Some(known.rank_for_routes(priority.unwrap_or_default()))
        };
        let own = rank_of(network)?;
        let is_better = |network: &str| rank_of(network).is_some_and(|other| other < own);
        let is_planned = |id: &str, known: &NetworkRecord| {
            container.is_some_and(|container| container.priority_in(id, known).is_some())
        };
        let planned = self.networks.iter().filter(|(id, one)| *id != network && !one.deleted && is_planned(id, one));
        let (better, worse): (Vec<_>, Vec<_>) = planned.partition(|(id, _)| is_better(id));
        let routed = self.other_endpoints(id, sandbox).filter(|(_, one)| one.leads);
        let routed: Vec<(bool, u8)> = routed.map(|(_, one)| (is_better(&one.network), one.splits)).collect();
        // If dockerd does not say which networks are still to come, assume one better and one worse.
        let (better, worse) = if container.is_some() { (better.len(), worse.len()) } else { (1, 1) };
        splits(better, worse, &routed)
    }
}

/// How many times to halve a link's routes, given the numbers of better and worse networks in its container. `routed`
/// has an entry for each link that already has such routes: whether it is better, and its number of splits.
fn splits(better: usize, worse: usize, routed: &[(bool, u8)]) -> Option<u8> {
    // Leave room for the networks that have yet to join, in any order.
    let available = usize::from(MAX_SPLITS).checked_sub(better)?;
    let preferred = u8::try_from(worse.min(available)).ok()?;
    let is_in_order = |splits: &u8| {
        routed.iter().all(|(is_better, theirs)| if *is_better { splits < theirs } else { splits > theirs })
    };
    (0..=MAX_SPLITS).filter(is_in_order).min_by_key(|splits| splits.abs_diff(preferred))
}

/// The overlay minus this host's own prefixes, with each prefix halved the given number of times. dockerd rejects a
/// second network whose address is covered by a route of the first.
pub(super) fn remote_prefixes(pool: &[Prefix], own: &[Prefix], splits: u8) -> Vec<Prefix> {
    let mut found = Vec::new();
    let mut left: Vec<Prefix> = pool.to_vec();
    while let Some(prefix) = left.pop() {
        if own.iter().any(|own| own.covers(&prefix)) {
            continue;
        }
        match own.iter().any(|own| prefix.covers(own)).then(|| halves(prefix)).flatten() {
            Some(halves) => left.extend(halves),
            None => found.push(prefix),
        }
    }
    for _ in 0..splits {
        found = found.into_iter().filter_map(halves).flatten().collect();
    }
    found.sort();
    found
}

/// The lower and the upper half of a prefix; `None` for a single address.
pub(super) fn halves(prefix: Prefix) -> Option<[Prefix; 2]> {
    let bits: u8 = if prefix.is_ipv4() { 32 } else { 128 };
    let rest = bits.checked_sub(prefix.len() + 1)?;
    let upper = prefix.nth(1u128.checked_shl(u32::from(rest))?)?;
    let half = |address| Prefix::truncating(address, prefix.len() + 1).ok();
    Some([half(prefix.addr())?, half(upper)?])
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn prefixes(list: &[&str]) -> Vec<Prefix> {
        list.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn routes_to_other_hosts_spare_the_own_prefix_and_nothing_else() {
        let own = prefixes(&["10.42.1.0/24", "fd42:0:0:1::/64"]);
        let found = remote_prefixes(&prefixes(&["10.42.0.0/22", "fd42::/62"]), &own, 0);
        assert_eq!(found, prefixes(&["10.42.0.0/24", "10.42.2.0/23", "fd42::/64", "fd42:0:0:2::/63"]));
        let halved = remote_prefixes(&prefixes(&["10.42.0.0/22"]), &own, 1);
        assert_eq!(halved, prefixes(&["10.42.0.0/25", "10.42.0.128/25", "10.42.2.0/24", "10.42.3.0/24"]));
        let all = prefixes(&["10.42.0.0/16"]);
        assert_eq!((remote_prefixes(&all, &[], 0), remote_prefixes(&all, &all, 0)), (all, Vec::new()));
        assert_eq!(remote_prefixes(&prefixes(&["10.42.0.0/16", "fd42::/48"]), &own, 0).len(), 24);
    }

    /// Joins these networks in this order, for a container of which dockerd tells so much. The splits by name, and the primary.
    fn joined(order: &[&str], reported: Option<&DockerContainer>) -> (Vec<Option<u8>>, String) {
        let directory = tempfile::tempdir().unwrap();
        let mut state = PluginState::open(directory.path()).unwrap();
        for name in order {
            let cluster = ClusterMapping::of(Some(if *name == "plain" { "default" } else { name }));
            let network = NetworkRecord { name: Some((*name).to_owned()), cluster, ..NetworkRecord::default() };
            state.networks.put(&format!("id{name}"), network).unwrap();
        }
        for name in order {
            let endpoint = json!({ "network": format!("id{name}"), "addresses": [], "since": 0, "sandbox": "box", "ranked": true });
            state.endpoints.put(name, serde_json::from_value(endpoint).unwrap()).unwrap();
            let splits = state.splits_for(name, "box", reported);
            state
                .endpoints
                .change(name, |one| (one.leads, one.splits) = (splits.is_some(), splits.unwrap_or(0)))
                .unwrap();
            reported.iter().for_each(|reported| state.set_container(name, (*reported).clone()).unwrap());
        }
        let primary = order.iter().copied().filter(|name| state.is_primary(name)).collect();
        (state.endpoints.iter().map(|(_, one)| one.leads.then_some(one.splits)).collect(), primary)
    }

    fn container(networks: &[(&str, i64)]) -> DockerContainer {
        let networks = networks.iter().map(|(name, priority)| ((*name).to_owned(), *priority)).collect();
        DockerContainer { networks, ..DockerContainer::default() }
    }

    #[test]
    fn every_order_of_joins_ends_the_same() {
        let reported = container(&[("a", 0), ("b", 0), ("c", 0), ("d", 0), ("bridge", 0)]);
        let names = ["a", "b", "c", "d"];
        for number in 0..256 {
            let order = [0, 2, 4, 6].map(|shift| names[(number >> shift) & 3]);
            if names.iter().all(|name| order.contains(name)) {
                let preferred = (vec![Some(2), Some(1), Some(0), None], "a".to_owned());
                assert_eq!(joined(&order, Some(&reported)), preferred, "{order:?}");
            }
        }
    }

    #[test]
    fn two_links_have_their_routes_in_order_also_where_dockerd_tells_nothing() {
        assert_eq!(joined(&["b", "a"], None), (vec![Some(2), Some(1)], "a".to_owned()));
        assert_eq!(joined(&["a", "b"], None), (vec![Some(1), Some(0)], "a".to_owned()));
    }

    #[test]
    fn unranked_link_with_the_routes_leads_until_it_leaves_or_a_better_one_is_connected() {
        let directory = tempfile::tempdir().unwrap();
        let mut state = PluginState::open(directory.path()).unwrap();
        let primary = |state: &PluginState| {
            ["a", "b", "c", "d"].into_iter().filter(|id| state.is_primary(id)).collect::<String>()
        };
        for (name, ranked, preferred) in [("c", false, "c"), ("b", false, "c"), ("d", true, "c"), ("a", true, "a")] {
            state
                .networks
                .put(name, NetworkRecord { name: Some(name.to_owned()), ..NetworkRecord::default() })
                .unwrap();
            let stored =
                json!({ "network": name, "addresses": [], "since": 0, "sandbox": "box", "leads": name != "b" });
            let mut endpoint: EndpointRecord = serde_json::from_value(stored).unwrap();
            endpoint.ranked |= ranked;
            state.endpoints.put(name, endpoint).unwrap();
            assert_eq!(primary(&state), preferred, "with {name}");
        }
        for (name, preferred) in [("a", "c"), ("c", "b")] {
            state.endpoints.change(name, |one| one.sandbox = None).unwrap();
            assert_eq!(primary(&state), preferred, "without {name}");
        }
    }

    #[test]
    fn gateway_priority_counts_first_and_default_keeps_the_routes_to_other_hosts() {
        let reported = container(&[("a", 0), ("b", 5), ("plain", 0)]);
        assert_eq!(joined(&["a", "b", "plain"], Some(&reported)), (vec![Some(0), Some(1), Some(2)], "b".to_owned()));
    }
}
