//! Container names: published by the container's host, and accepted only if that host owns the address.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_wire::HostId;
use overlay_wire::gossip::names::{ContainerNames, NAME_KINDS};
use overlay_wire::gossip::{NamesBody, RecordKind};

use super::peers::GossipPeers;
use super::store::RecordStore;
use crate::fib::Fib;
use crate::networks::ClusterNetworks;
use crate::ownership::PrefixOwner;
use crate::rib::Rib;

/// The most addresses of one family that a member gives a name in one network.
const MAX_REPLICAS: usize = 64;

/// The container names that members have published, limited to addresses that the publisher owns. Several members may
/// use the same name, so each contributes at most [`MAX_REPLICAS`] addresses.
pub(super) fn collect(
    peers: &GossipPeers,
    store: &RecordStore,
    rib: &Rib,
    networks: &ClusterNetworks,
) -> BTreeMap<HostId, ContainerNames> {
    let mut found: BTreeMap<HostId, ContainerNames> = BTreeMap::new();
    for peer in peers.values() {
        let records = NAME_KINDS.into_iter().flat_map(|kind| store.of_kind(peer.host, kind));
        for body in records.filter_map(|record| NamesBody::decode_as(record.key.kind, &record.body).ok()) {
            for (name, addresses) in body.names {
                let owned = addresses.into_iter().filter(|ip| rib.owner(*ip) == Some(PrefixOwner::Member(peer.host)));
                let owned: Vec<_> = owned.collect();
                if !owned.is_empty() {
                    found.entry(peer.host).or_default().entry(name).or_default().extend(owned);
                }
            }
        }
    }
    // Few names have this many addresses, so the table is rarely built.
    let mut blocks = None;
    let names = found.values_mut().flat_map(BTreeMap::values_mut);
    for addresses in names.filter(|addresses| addresses.len() > MAX_REPLICAS) {
        let blocks = blocks.get_or_insert_with(|| networks_by_block(networks));
        let mut counts: BTreeMap<(Option<&str>, bool), usize> = BTreeMap::new();
        addresses.retain(|ip| {
            let count = counts.entry((blocks.lookup(*ip).copied(), ip.is_ipv4())).or_default();
            *count += 1;
            *count <= MAX_REPLICAS
        });
    }
    found
}

fn networks_by_block(networks: &ClusterNetworks) -> Fib<&str> {
    let blocks = networks.iter().flat_map(|(name, network)| network.blocks().map(move |block| (block, name)));
    Fib::build(blocks.collect())
}

/// The IPv4 and the IPv6 address of each of a member's containers, as far as a name has just those two.
pub(super) fn pairs(store: &RecordStore, rib: &Rib, host: HostId) -> Vec<Vec<IpAddr>> {
    let bodies = store.of_kind(host, RecordKind::NAMES).filter_map(|record| NamesBody::decode(&record.body).ok());
    let is_pair = |addresses: &Vec<IpAddr>| {
        matches!(addresses[..], [one, other] if one.is_ipv4() != other.is_ipv4())
            && addresses.iter().all(|address| rib.owner(*address) == Some(PrefixOwner::Member(host)))
    };
    bodies.flat_map(|body| body.names).map(|(_, addresses)| addresses).filter(is_pair).collect()
}
