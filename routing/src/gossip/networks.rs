//! The networks of the cluster, merged from all members' announcements and from the definitions.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::gossip::{HostBody, NetworkEntry, NetworksBody, RecordKind};

use super::outbox::Outbox;
use super::sources::TableSources;
use super::view::GossipEvent;
use crate::networks::{ClusterNetworks, DefinedNetwork, NetworkAnnouncement};
use crate::ownership::PrefixOwner;
use crate::rib::Rib;

/// The extension of a record in which 0.6.0 only repeats defined networks. Its owner takes no part in them.
const MIRROR_MARK: &[u8] = &[1];

/// This host's networks and those of the whole cluster.
#[derive(Default)]
pub(super) struct NetworkTable {
    own_networks: BTreeMap<String, NetworkEntry>,
    defined: BTreeMap<String, DefinedNetwork>,
    networks: Arc<ClusterNetworks>,
}

impl NetworkTable {
    pub(super) fn get(&self) -> &Arc<ClusterNetworks> {
        &self.networks
    }

    /// Replaces this host's networks, with effect from the next rebuild.
    pub(super) fn set_own(&mut self, networks: &BTreeMap<String, NetworkEntry>) {
        self.own_networks.clone_from(networks);
    }

    /// Replaces the defined networks, with effect from the next rebuild. Returns whether anything has changed.
    pub(super) fn set_defined(&mut self, defined: BTreeMap<String, DefinedNetwork>) -> bool {
        let has_changed = defined != self.defined;
        self.defined = defined;
        has_changed
    }

    /// Merges the members' announcements.
    pub(super) fn rebuild(&mut self, sources: TableSources<'_>, rib: &Rib, outbox: &mut Outbox) {
        let TableSources { host, own_host, peers, store, trust, .. } = sources;
        let own = NetworkAnnouncement {
            host: None,
            name: own_host.name.clone(),
            decides: trust.may_define_services(peers, host),
            networks: self.own_networks.clone(),
        };
        let mut announcements = vec![own];
        let mut hosts: Vec<IpAddr> = host_addresses(&own_host.prefixes).collect();
        for peer in peers.values() {
            let mut networks = BTreeMap::new();
            for record in store.of_owner(peer.host).filter(|record| !record.is_withdrawal()) {
                match record.key.kind {
                    RecordKind::HOST => {
                        let prefixes = HostBody::decode(&record.body).map(|body| body.prefixes).unwrap_or_default();
                        // Skip what another host owns: nobody may take another host's containers out of their networks.
                        let owner = Some(PrefixOwner::Member(peer.host));
                        hosts.extend(host_addresses(&prefixes).filter(|address| rib.owner(*address) == owner));
                    }
                    RecordKind::NETWORKS => {
                        let body = NetworksBody::decode(&record.body).unwrap_or_default();
                        if !body.extension.starts_with(MIRROR_MARK) {
                            networks.extend(body.networks);
                        }
                    }
                    _ => {}
                }
            }
            if !networks.is_empty() {
                announcements.push(NetworkAnnouncement {
                    host: Some(peer.host),
                    name: peer.member.name.clone(),
                    decides: trust.may_define_services(peers, peer.host),
                    networks,
                });
            }
        }
        hosts.sort_unstable();
        hosts.dedup();
        let networks = ClusterNetworks::new(&announcements, rib, hosts).with_definitions(self.defined.clone());
        if *self.networks != networks {
            self.networks = Arc::new(networks);
            outbox.emit(GossipEvent::NetworksChanged);
        }
    }
}

/// The addresses that are set aside for the host itself: the first after the network address of each of its prefixes.
pub(super) fn host_addresses(prefixes: &[Prefix]) -> impl Iterator<Item = IpAddr> + '_ {
    prefixes.iter().map(Prefix::host_address)
}
