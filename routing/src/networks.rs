//! The cluster's networks, merged from all hosts' announcements. The same name on two hosts means the same network.
//!
//! Everything here is an order-independent function of the announcements and of prefix ownership. Hosts with the same
//! announcements therefore agree, except about a network that a host has closed locally. When hosts define a name
//! differently, the stricter definition wins; if any of them may write for the whole cluster, only those are
//! considered.
//!
//! A network that an administrator has defined exists without any host, and its definition outranks the announcements. But a host that
//! made the network on its own does not lose its protection to a definition.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::gossip::{NetworkEntry, NetworkMode, NetworkOptions};
use overlay_wire::{HostId, Prefix};

use crate::ownership::PrefixOwner;
use crate::rib::Rib;

/// One host's definition of a network.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NetworkClaim {
    /// The host; `None` is this one.
    pub host: Option<HostId>,
    /// The host's name.
    pub name: String,
    /// Whether the host may write for the whole cluster.
    pub decides: bool,
    /// The network's options.
    pub options: NetworkOptions,
    /// The network's blocks on that host, excluding any that the host does not own.
    pub blocks: Vec<Prefix>,
}

/// One network of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterNetwork {
    /// The effective options: the stricter of the hosts' settings, with the pool of the host that created the network
    /// first. If a host that may write for the whole cluster takes part, the others are ignored; otherwise any member
    /// could close any network. A network that this host has closed stays closed here.
    pub options: NetworkOptions,
    /// The hosts that take part: this host first, then the others by name.
    pub said: Vec<NetworkClaim>,
}

impl ClusterNetwork {
    fn new(mut said: Vec<NetworkClaim>) -> Self {
        said.sort_by(|a, b| (a.host.is_some(), &a.name, a.host).cmp(&(b.host.is_some(), &b.name, b.host)));
        let is_decided = said.iter().any(|said| said.decides);
        let deciding = || said.iter().filter(move |said| said.decides || !is_decided).map(|said| &said.options);
        let own = || said.iter().filter(|said| said.host.is_none()).map(|said| &said.options);
        // Options sort by creation time. Their other fields break a tie, so all hosts pick the same.
        let first = deciding().min().cloned().unwrap_or_default();
        let options = NetworkOptions {
            internal: deciding().chain(own()).any(|options| options.internal),
            mode: deciding().map(|options| options.mode).min().unwrap_or(NetworkMode::Routed),
            ..first
        };
        Self { options, said }
    }

    /// Whether hosts define this network differently.
    #[must_use]
    pub fn is_disputed(&self) -> bool {
        self.said.windows(2).any(|pair| !pair[0].options.agrees_with(&pair[1].options))
    }

    /// Its blocks on all hosts.
    pub fn blocks(&self) -> impl Iterator<Item = Prefix> + '_ {
        self.said.iter().flat_map(|said| said.blocks.iter().copied())
    }
}

/// A network in the store of definitions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefinedNetwork {
    /// Its options. Their creation time stays the same through changes, and hosts copy it when they join.
    pub options: NetworkOptions,
    /// Whether the definition had an earlier version.
    pub is_revised: bool,
    /// The host on which it was written.
    pub author: HostId,
}

impl DefinedNetwork {
    /// Whether a host's options are only a copy of this network's, and so have to follow its changes.
    #[must_use]
    pub fn governs(&self, claimed: &NetworkOptions) -> bool {
        // Two hosts can make a network in the same second, so a first version opens nothing.
        let would_open = claimed.internal && !self.options.internal || claimed.mode < self.options.mode;
        let is_copy = claimed.created_unix == self.options.created_unix && (self.is_revised || !would_open);
        is_copy || claimed.agrees_with(&self.options)
    }

    fn effective_options(&self, claims: &[NetworkClaim]) -> NetworkOptions {
        let mut options = self.options.clone();
        for claim in claims.iter().filter(|claim| !self.governs(&claim.options)) {
            if claim.decides || claim.host.is_none() {
                options.internal |= claim.options.internal;
            }
            if claim.decides {
                options.mode = options.mode.min(claim.options.mode);
            }
        }
        options
    }
}

/// One host's announced networks.
#[derive(Debug, Clone)]
pub struct NetworkAnnouncement {
    /// The host; `None` is this one.
    pub host: Option<HostId>,
    /// Its name.
    pub name: String,
    /// Whether it may write for the whole cluster.
    pub decides: bool,
    /// Its networks.
    pub networks: BTreeMap<String, NetworkEntry>,
}

/// The cluster's networks by name, excluding the default network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterNetworks {
    networks: BTreeMap<String, ClusterNetwork>,
    defined: BTreeMap<String, DefinedNetwork>,
    /// The prefixes of members and of this host, without the blocks of networks.
    rest: Vec<Prefix>,
    /// The addresses of the hosts themselves, which are in no network.
    hosts: Vec<IpAddr>,
}

impl ClusterNetworks {
    /// Merges the hosts' announcements. A block is accepted if its announcer owns all of it and it overlaps no other
    /// network of the same host.
    #[must_use]
    pub fn new(announcements: &[NetworkAnnouncement], rib: &Rib, hosts: Vec<IpAddr>) -> Self {
        let mut owned: BTreeMap<PrefixOwner, Vec<Prefix>> = BTreeMap::new();
        for claim in rib.best().filter(|claim| !matches!(claim.owner, PrefixOwner::Foreign(_))) {
            owned.entry(claim.owner).or_default().push(claim.prefix);
        }
        let mut said: BTreeMap<String, Vec<NetworkClaim>> = BTreeMap::new();
        let mut taken: Vec<Prefix> = Vec::new();
        for announcement in announcements {
            let owner = announcement.host.map_or(PrefixOwner::Local, PrefixOwner::Member);
            let owns = owned.get(&owner).map(Vec::as_slice).unwrap_or_default();
            let mut here: Vec<Prefix> = Vec::new();
            for (name, network) in &announcement.networks {
                let is_free = |block: &&Prefix| {
                    owns.iter().any(|prefix| prefix.covers(block)) && !here.iter().any(|other| other.overlaps(block))
                };
                let blocks: Vec<Prefix> = network.blocks.iter().filter(is_free).copied().collect();
                here.extend(&blocks);
                said.entry(name.clone()).or_default().push(NetworkClaim {
                    host: announcement.host,
                    name: announcement.name.clone(),
                    decides: announcement.decides,
                    options: network.options.clone(),
                    blocks,
                });
            }
            taken.extend(here);
        }
        let mut all: Vec<Prefix> = owned.into_values().flatten().collect();
        all.sort_unstable();
        all.dedup();
        taken.sort_unstable();
        let rest = all.iter().flat_map(|prefix| without(*prefix, &taken)).collect();
        let networks = said.into_iter().map(|(name, said)| (name, ClusterNetwork::new(said))).collect();
        Self { networks, defined: BTreeMap::new(), rest, hosts }
    }

    /// Adds the networks that administrators have defined.
    #[must_use]
    pub(crate) fn with_definitions(mut self, defined: BTreeMap<String, DefinedNetwork>) -> Self {
        for (name, definition) in &defined {
            let network = self.networks.entry(name.clone()).or_insert_with(|| ClusterNetwork::new(Vec::new()));
            network.options = definition.effective_options(&network.said);
        }
        Self { defined, ..self }
    }

    /// The definition of a network, if it has one.
    #[must_use]
    pub fn definition(&self, name: &str) -> Option<&DefinedNetwork> {
        self.defined.get(name)
    }

    /// Whether the hosts of a network disagree with each other, or with its definition.
    #[must_use]
    pub fn is_disputed(&self, name: &str) -> bool {
        let Some(network) = self.get(name) else { return false };
        match self.definition(name) {
            Some(definition) => network.said.iter().any(|claim| !claim.options.agrees_with(&definition.options)),
            None => network.is_disputed(),
        }
    }

    /// A network by name; the default one is not among them.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&ClusterNetwork> {
        self.networks.get(name)
    }

    /// Every network but the default one, by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &ClusterNetwork)> {
        self.networks.iter().map(|(name, network)| (name.as_str(), network))
    }

    /// The prefixes that hold a network's containers, including for the default network; `None` if the network is
    /// unknown.
    #[must_use]
    pub fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        if name == DEFAULT_NETWORK {
            return Some(self.rest.clone());
        }
        self.networks.get(name).map(|network| network.blocks().collect())
    }

    /// The addresses of the hosts themselves, which are in no network.
    #[must_use]
    pub fn hosts(&self) -> &[IpAddr] {
        &self.hosts
    }
}

/// The parts of a prefix that lie outside `holes`, which are sorted.
#[must_use]
pub fn without(prefix: Prefix, holes: &[Prefix]) -> Vec<Prefix> {
    // The holes inside it are contiguous, because a covering prefix sorts before what it covers.
    let first = holes.partition_point(|hole| *hole < prefix);
    let mut around = (0..prefix.len()).filter_map(|len| Prefix::truncating(prefix.addr(), len).ok());
    let is_covered = around.any(|wider| holes.binary_search(&wider).is_ok());
    let inside: Vec<Prefix> = holes[first..].iter().take_while(|hole| prefix.covers(hole)).copied().collect();
    let mut parts = Vec::new();
    if !is_covered {
        cut(prefix, &inside, &mut parts);
    }
    parts
}

fn cut(prefix: Prefix, holes: &[Prefix], parts: &mut Vec<Prefix>) {
    if holes.is_empty() {
        parts.push(prefix);
        return;
    }
    if holes.contains(&prefix) {
        return;
    }
    for half in halves(&prefix) {
        let inside: Vec<Prefix> = holes.iter().filter(|hole| half.covers(hole)).copied().collect();
        cut(half, &inside, parts);
    }
}

/// The two halves of a prefix; none of a single address.
fn halves(prefix: &Prefix) -> impl Iterator<Item = Prefix> {
    let bits: u8 = if prefix.is_ipv4() { 32 } else { 128 };
    let len = prefix.len() + 1;
    let second = bits.checked_sub(len).and_then(|host_bits| prefix.nth(1u128 << host_bits));
    let first = (len <= bits).then(|| prefix.addr());
    first.into_iter().chain(second).filter_map(move |address| Prefix::new(address, len).ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn prefix(text: &str) -> Prefix {
        text.parse().expect("a prefix in a test")
    }

    fn options(created_unix: u64, internal: bool, mode: NetworkMode) -> NetworkOptions {
        NetworkOptions { created_unix, mode, internal, pool: Vec::new() }
    }

    fn said(host: u8, options: NetworkOptions) -> NetworkClaim {
        let host_id = Some(HostId([host; 16]));
        NetworkClaim { host: host_id, name: format!("h{host}"), decides: true, options, blocks: Vec::new() }
    }

    #[test]
    fn stricter_option_counts_whoever_said_it_first() {
        let open = said(2, options(5, false, NetworkMode::Bridge));
        let closed = said(1, options(9, true, NetworkMode::Routed));
        for order in [vec![open.clone(), closed.clone()], vec![closed.clone(), open.clone()]] {
            let network = ClusterNetwork::new(order);
            assert!(network.is_disputed());
            assert_eq!(network.options, options(5, true, NetworkMode::Routed));
            assert_eq!(network.said[0].name, "h1");
        }
        let later = said(1, options(9, false, NetworkMode::Bridge));
        assert!(!ClusterNetwork::new(vec![open, later]).is_disputed());
    }

    #[test]
    fn member_without_the_right_closes_no_network_of_one_that_has_it() {
        let open = said(1, options(5, false, NetworkMode::Bridge));
        let mut closed = said(2, options(1, true, NetworkMode::Routed));
        closed.decides = false;
        let network = ClusterNetwork::new(vec![open.clone(), closed.clone()]);
        assert!(network.is_disputed(), "it is shown");
        assert_eq!(network.options, open.options);
        assert_eq!(ClusterNetwork::new(vec![closed.clone()]).options, closed.options, "alone it decides");
        closed.host = None;
        let network = ClusterNetwork::new(vec![open, closed]);
        assert!(network.options.internal, "its own containers get no way out because another host wants one");
        assert_eq!(network.options.mode, NetworkMode::Bridge);
    }

    #[test]
    fn definition_opens_copies_of_itself_but_no_network_that_a_host_closed_on_its_own() {
        let first = DefinedNetwork {
            options: options(5, false, NetworkMode::Routed),
            is_revised: false,
            author: HostId([1; 16]),
        };
        let revised = DefinedNetwork { is_revised: true, ..first.clone() };
        let closed_at = |created_unix| [said(2, options(created_unix, true, NetworkMode::Routed))];

        assert!(!revised.effective_options(&closed_at(5)).internal);
        assert!(revised.effective_options(&closed_at(4)).internal);
        assert!(first.effective_options(&closed_at(5)).internal);
    }

    #[test]
    fn holes_are_cut_out() {
        let parts = without(prefix("10.42.1.0/24"), &[prefix("10.42.0.0/24"), prefix("10.42.1.192/26")]);
        assert_eq!(parts, [prefix("10.42.1.0/25"), prefix("10.42.1.128/26")]);
        assert_eq!(without(prefix("10.42.1.0/24"), &[]), [prefix("10.42.1.0/24")]);
        assert!(without(prefix("10.42.1.0/24"), &[prefix("10.42.0.0/16")]).is_empty());
        assert!(without(prefix("10.42.1.7/32"), &[prefix("10.42.1.7/32")]).is_empty());
    }

    proptest! {
        #[test]
        fn every_address_is_in_a_part_or_in_a_hole(
            holes in proptest::collection::vec((any::<u8>(), 24u8..=32), 0..6),
            host in any::<u8>(),
        ) {
            let hole = |(last, len): (u8, u8)| {
                Prefix::truncating(IpAddr::from([10, 42, 1, last]), len).expect("a length of IPv4")
            };
            let mut holes: Vec<Prefix> = holes.into_iter().map(hole).collect();
            holes.sort_unstable();
            let parts = without(prefix("10.42.1.0/24"), &holes);
            let address = IpAddr::from([10, 42, 1, host]);
            let in_parts = parts.iter().filter(|part| part.contains(address)).count();
            let in_hole = holes.iter().any(|hole| hole.contains(address));
            prop_assert_eq!(in_parts, usize::from(!in_hole));
        }
    }
}
