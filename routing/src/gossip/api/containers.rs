//! The driver's interface to networks and services.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::chunks::ChunkPlacement;
use overlay_wire::gossip::networks::MAX_NETWORK_SHARDS;
use overlay_wire::gossip::{HostZone, NetworkEntry, NetworksBody, RecordKind, ServicesBody};
use overlay_wire::service::Instance;

use crate::gossip::config::GossipError;
use crate::gossip::remainders::{MoreTags, RemainderParts, shorten_instance};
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
        self.replace_shards(RecordKind::NETWORKS, NetworksBody::pack(networks)?, MAX_NETWORK_SHARDS, now);
        self.tables.networks.set_own(networks);
        self.rebuild_tables();
        Ok(())
    }

    /// Applies the defined networks. The caller has checked them.
    pub fn set_defined_networks(&mut self, defined: BTreeMap<String, DefinedNetwork>) {
        if self.tables.networks.set_defined(defined) {
            self.tables.invalidate();
            self.rebuild_tables();
        }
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

    /// Publishes this host's zone, if it has changed.
    pub fn publish_zone(&mut self, place: &HostZone, now: Instant) {
        // Encoding cannot fail: both names are short.
        let body = place.encode().ok().filter(|_| *place != HostZone::default());
        self.push_shards(RecordKind::ZONE, ChunkPlacement { pieces: body.into_iter().collect(), left_out: 0 }, now);
    }

    /// The instances and the zone that each member has published.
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
