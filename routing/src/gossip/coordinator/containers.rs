//! The driver's interface to what hosts publish about containers: networks and services.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::networks::MAX_NETWORK_SHARDS;
use overlay_wire::gossip::services::{MAX_DEFINITION_SHARDS, MAX_SERVICE_SHARDS, Place, TimedDefinition};
use overlay_wire::gossip::{DefinitionsBody, NetworkEntry, NetworksBody, Record, RecordKey, RecordKind, ServicesBody};
use overlay_wire::service::Instance;

use crate::gossip::config::GossipError;
use crate::gossip::services::ReceivedServices;
use crate::gossip::sources::Sources;
use crate::gossip::{Gossip, labels, services};
use crate::networks::Networks;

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
        self.replace_shards(RecordKind::NETWORKS, NetworksBody::pack(networks)?, MAX_NETWORK_SHARDS, now);
        self.tables.networks.set_own(networks);
        self.settle_routes();
        Ok(())
    }

    /// The networks of the cluster.
    #[must_use]
    pub fn networks(&self) -> Arc<Networks> {
        Arc::clone(self.tables.networks.get())
    }

    /// Publishes this host's instances. Returns how many did not fit.
    pub fn publish_services(&mut self, instances: &BTreeMap<String, Instance>, now: Instant) -> usize {
        let before = self.own_shards(RecordKind::SERVICES, MAX_SERVICE_SHARDS, ServicesBody::decode);
        let (pieces, left_out) = ServicesBody::place(before, instances);
        // Encoding cannot fail: the instances are valid and the piece is within its size limit.
        let bodies = pieces
            .iter()
            .map(|piece| if piece.instances.is_empty() { Vec::new() } else { piece.encode().unwrap_or_default() });
        let bodies: Vec<Vec<u8>> = bodies.collect();
        self.publish_pieces(RecordKind::SERVICES, bodies, now);
        left_out
    }

    /// Publishes this host's location and its definitions of services; those in `copies` are kept for other hosts.
    /// Returns how many services did not fit.
    pub fn publish_definitions(
        &mut self,
        place: &Place,
        services: &BTreeMap<String, TimedDefinition>,
        copies: &BTreeSet<String>,
        now: Instant,
    ) -> usize {
        let before = self.own_shards(RecordKind::DEFINITIONS, MAX_DEFINITION_SHARDS, DefinitionsBody::decode);
        let (mut pieces, mut left_out) = DefinitionsBody::place(before.clone(), place, services, copies);
        if left_out > 0 && !copies.is_empty() {
            // This host's own definitions take priority over copies.
            let own = services.iter().filter(|(name, _)| !copies.contains(*name));
            let own = own.map(|(name, said)| (name.clone(), said.clone())).collect();
            (pieces, left_out) = DefinitionsBody::place(before, place, &own, &BTreeSet::new());
        }
        let bodies =
            pieces.iter().map(|piece| if piece.is_empty() { Vec::new() } else { piece.encode().unwrap_or_default() });
        let bodies: Vec<Vec<u8>> = bodies.collect();
        self.publish_pieces(RecordKind::DEFINITIONS, bodies, now);
        left_out
    }

    /// The instances and definitions that each member has published.
    pub fn services(&mut self) -> BTreeMap<HostId, Arc<ReceivedServices>> {
        let sources = Sources::new(self.local.host, &self.transport.peers, &self.store, &self.publisher, &self.trust);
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

    /// Publishes the records of one kind whose bodies changed, sends them to a few members at once, and returns them.
    pub(super) fn publish_pieces(&mut self, kind: RecordKind, mut bodies: Vec<Vec<u8>>, now: Instant) -> Vec<Record> {
        let published = self.store.of_kind(self.local.host, kind).count();
        bodies.resize_with(bodies.len().max(published), Vec::new);
        let changed = self.update_shards(kind, bodies, now);
        labels::send_at_once(&mut self.transport, &changed);
        changed
    }

    /// The decoded shards of one kind that this host has published; a withdrawn shard is empty.
    pub(super) fn own_shards<B: Default, E>(
        &self,
        kind: RecordKind,
        max_shards: usize,
        decode: fn(&[u8]) -> Result<B, E>,
    ) -> Vec<B> {
        let records =
            (0..max_shards as u16).map_while(|shard| self.store.get(&RecordKey { shard, ..self.local.key(kind) }));
        records.map(|record| decode(&record.body).unwrap_or_default()).collect()
    }
}
