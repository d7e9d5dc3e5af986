//! The networks of the cluster, merged from all members' announcements and from the definitions.
//!
//! Older releases know only announcements. For them a mirror announces defined networks as if it took part. It does so in records of
//! their own, with a mark that older releases ignore.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::networks::{MAX_NETWORK_SHARDS, MAX_NETWORKS};
use overlay_wire::gossip::record::MAX_BODY_BYTES;
use overlay_wire::gossip::{HostBody, NetworkEntry, NetworksBody, RecordKind};

use super::outbox::Outbox;
use super::sources::TableSources;
use super::view::GossipEvent;
use crate::networks::{ClusterNetworks, DefinedNetwork, NetworkAnnouncement};
use crate::ownership::PrefixOwner;
use crate::rib::Rib;

/// The extension of a record whose owner only mirrors its networks.
const MIRROR_MARK: &[u8] = &[1];

/// This host's networks and those of the whole cluster.
#[derive(Default)]
pub(super) struct NetworkTable {
    own_networks: BTreeMap<String, NetworkEntry>,
    defined: BTreeMap<String, DefinedNetwork>,
    /// The defined networks that this host announces for older members.
    mirrored: BTreeMap<String, NetworkEntry>,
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

    pub(super) fn own(&self) -> &BTreeMap<String, NetworkEntry> {
        &self.own_networks
    }

    /// Replaces the defined networks, with effect from the next rebuild. Returns whether anything has changed.
    pub(super) fn set_defined(
        &mut self,
        defined: BTreeMap<String, DefinedNetwork>,
        is_mirrored: impl Fn(&DefinedNetwork) -> bool,
    ) -> bool {
        let mut mirrored = BTreeMap::new();
        for (name, network) in defined.iter().filter(|(_, network)| is_mirrored(network)) {
            mirrored.insert(name.clone(), NetworkEntry { options: network.options.clone(), blocks: Vec::new() });
        }

        let has_changed = defined != self.defined || mirrored != self.mirrored;
        self.defined = defined;
        self.mirrored = mirrored;
        has_changed
    }

    /// Returns the record bodies for this host's networks, followed by as many mirrored ones as fit.
    pub(super) fn bodies(&self, own: &BTreeMap<String, NetworkEntry>) -> Result<Vec<Vec<u8>>, BodyError> {
        let mut bodies = NetworksBody::pack(own)?;
        let mut waiting = self.mirrored.iter().filter(|(name, _)| !own.contains_key(*name)).peekable();

        while waiting.peek().is_some() && bodies.len() < MAX_NETWORK_SHARDS {
            let mut body = NetworksBody { networks: BTreeMap::new(), extension: MIRROR_MARK.to_vec() };
            while let Some(&(name, network)) = waiting.peek() {
                body.networks.insert(name.clone(), network.clone());
                if body.networks.len() > MAX_NETWORKS || body.encode().len() > MAX_BODY_BYTES {
                    body.networks.remove(name);
                    break;
                }
                waiting.next();
            }
            bodies.push(body.encode());
        }
        Ok(bodies)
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
