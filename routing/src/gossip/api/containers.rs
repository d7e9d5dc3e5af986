//! The driver's interface to networks and services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::networks::MAX_NETWORK_SHARDS;
use overlay_wire::gossip::services::{HostZone, TimedDefinition};
use overlay_wire::gossip::{DefinitionsBody, NetworkEntry, RecordKind, ServicesBody};
use overlay_wire::service::Instance;

use crate::gossip::config::GossipError;
use crate::gossip::remainders::{MoreTags, RemainderParts, shorten_instance};
use crate::gossip::replication::MirrorScope;
use crate::gossip::services::ReceivedServices;
use crate::gossip::sources::TableSources;
use crate::gossip::{Gossip, services};
use crate::networks::{ClusterNetworks, DefinedNetwork};

impl Gossip {
    /// Announces the networks this host takes part in, and its blocks of them.
    ///
    /// # Errors
    /// When they do not fit. The previous announcement then stays in place.
    pub fn publish_networks(
        &mut self,
        networks: &BTreeMap<String, NetworkEntry>,
        now: Instant,
    ) -> Result<(), GossipError> {
        self.replace_shards(RecordKind::NETWORKS, self.tables.networks.bodies(networks)?, MAX_NETWORK_SHARDS, now);
        self.tables.networks.set_own(networks);
        self.rebuild_tables();
        Ok(())
    }

    /// Applies the defined networks, and announces them to older members as [`Self::mirror`] says. The caller has checked them.
    pub fn set_defined_networks(&mut self, defined: BTreeMap<String, DefinedNetwork>, now: Instant) {
        let mirror = self.mirror();
        let own = self.local.host;
        let is_mirrored = |network: &DefinedNetwork| {
            mirror == MirrorScope::All || mirror == MirrorScope::Own && network.author == own
        };
        if !self.tables.networks.set_defined(defined, is_mirrored) {
            return;
        }

        let bodies = self.tables.networks.bodies(self.tables.networks.own()).expect("they were announced before");
        self.replace_shards(RecordKind::NETWORKS, bodies, MAX_NETWORK_SHARDS, now);
        self.tables.invalidate();
        self.rebuild_tables();
    }

    /// The networks of the cluster.
    #[must_use]
    pub fn networks(&self) -> Arc<ClusterNetworks> {
        Arc::clone(self.tables.networks.get())
    }

    /// Publishes this host's instances. Returns how many did not fit.
    pub fn publish_services(&mut self, instances: &BTreeMap<String, Instance>, now: Instant) -> usize {
        let mut remainders = RemainderParts::new();
        let short = instances.iter().map(|(id, it)| (id.clone(), shorten_instance(it, &mut remainders))).collect();
        self.publish_table::<MoreTags>(&remainders, &[], now);
        let placed = ServicesBody::place(self.own_shards(RecordKind::SERVICES, ServicesBody::decode), &short);
        let left_out = placed.left_out;
        // Encoding cannot fail: the instances are valid and the chunk is within its size limit.
        let bodies = placed
            .map(|chunk| if chunk.instances.is_empty() { Vec::new() } else { chunk.encode().unwrap_or_default() });
        self.push_shards(RecordKind::SERVICES, bodies, now);
        left_out
    }

    /// Publishes this host's location and its definitions of services; those in `copies` are kept for other hosts.
    /// Returns how many services did not fit.
    pub fn publish_definitions(
        &mut self,
        place: &HostZone,
        services: &BTreeMap<String, TimedDefinition>,
        copies: &BTreeSet<String>,
        now: Instant,
    ) -> usize {
        let before = self.own_shards(RecordKind::DEFINITIONS, DefinitionsBody::decode);
        let mut placed = DefinitionsBody::place(before.clone(), place, services, copies);
        if placed.left_out > 0 && !copies.is_empty() {
            // This host's own definitions take priority over copies.
            let own = services.iter().filter(|(name, _)| !copies.contains(*name));
            let own = own.map(|(name, entry)| (name.clone(), entry.clone())).collect();
            placed = DefinitionsBody::place(before, place, &own, &BTreeSet::new());
        }
        let left_out = placed.left_out;
        let bodies = placed.map(|chunk| if chunk.is_empty() { Vec::new() } else { chunk.encode().unwrap_or_default() });
        self.push_shards(RecordKind::DEFINITIONS, bodies, now);
        left_out
    }

    /// The instances and definitions that each member has published.
    pub fn services(&mut self) -> BTreeMap<HostId, Arc<ReceivedServices>> {
        let sources =
            TableSources::new(self.local.host, &self.transport.peers, &self.store, &self.publisher, &self.trust);
        self.service_cache.read(sources, self.tables.rib())
    }

    /// The services that a host's certificate lets it run; `None` means all.
    #[must_use]
    pub fn service_patterns(&self, host: HostId) -> Option<&str> {
        services::patterns(&self.trust, &self.transport.peers, host)
    }

    /// Whether a host may define services for the whole cluster.
    #[must_use]
    pub fn may_define_services(&self, host: HostId) -> bool {
        self.trust.may_define_services(&self.transport.peers, host)
    }
}
