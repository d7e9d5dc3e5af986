//! The gossip state machine: who is a member, who is up, and which signed records exist.
//!
//! Sans-IO: `handle_*` change state, `poll_*` say what to send, what happened and when to call again. It has no clock and
//! no ambient randomness; the same inputs with the same seed give the same outputs, byte for byte. Every table is
//! bounded: members, records per owner, pending contacts, indirect probes, sources, and both output queues.
//!
//! [`Gossip`] only coordinates. Each of its fields is a part that owns its state and deadlines and borrows whatever
//! else it needs. No part calls back into [`Gossip`]: when another part has to act, it says so in its return value.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::gossip::RecordKind;
use overlay_wire::gossip::chunks::ChunkPlacement;
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;
use x25519_dalek::StaticSecret;

mod absences;
mod address_proofs;
mod api;
mod box_keys;
mod check;
mod config;
mod contact;
mod detect;
mod documents;
mod indirect_path;
mod indirect_state;
mod issuers;
mod join_origin;
mod joins;
mod key_proofs;
mod labels;
mod lapsed_grants;
mod limiter;
mod local;
mod membership;
mod names;
mod networks;
mod offers;
mod outbox;
mod pair;
mod path_state;
mod paths;
mod peer;
mod peers;
mod pods;
mod policy;
mod presence;
mod publish;
mod punch;
mod reconnect;
mod reflexive;
mod reissued;
mod relaying;
mod remainders;
mod renewal;
mod replacement;
mod replication;
mod saved;
mod services;
mod sharing;
mod sources;
mod spread;
mod store;
mod subscriptions;
mod tables;
#[cfg(test)]
mod tests;
mod transport;
mod trust;
mod validation;
mod verdicts;
mod view;

pub use crate::cluster::{MAX_MEMBERS, cluster_id};
pub use crate::past_member::{LastContact, PastMember};
pub use crate::policy::ClusterPolicy;
pub use crate::rib::ForeignPrefixes;
pub use crate::transmit::Transmit;
pub use absences::{AbsenceTracker, OverdueMembers};
pub use api::GossipShortfalls;
pub use config::{GossipConfig, GossipError, OwnHost, StaticMember};
pub use documents::MissingDocument;
pub use indirect_state::IndirectPath;
pub use join_origin::JoinOrigin;
pub use limiter::MemberBudgets;
pub use membership::{MemberIntroduction, MembershipConfig};
pub use paths::DataPath;
pub use presence::{PresenceCheck, PresenceReport, PresenceTarget};
pub use reflexive::{ReflexiveUse, is_private, is_reachable_from_elsewhere};
pub use relaying::{RelaySettings, StreamTarget};
pub use replication::DeliveryOutcome;
pub use saved::{SavedGossip, SentRecords};
pub use services::{DEFINING_RIGHT, ReceivedServices, SERVICES_LABEL, ungranted_name};
pub use trust::ExpiredMembers;
pub use view::{
    AuthorityView, CertificateStatus, DownReason, GossipCounters, GossipEvent, MemberAuthority, MemberState,
    MemberView, SharingMode,
};

use address_proofs::AddressProofs;
use api::FormerMemberCalls;
use box_keys::BoxKeys;
use check::OutstandingQueries;
use contact::ContactHandler;
use detect::FailureDetector;
use documents::DocumentStore;
use issuers::IssuerRole;
use joins::JoinForwarder;
use local::LocalHost;
use pods::PodExchange;
use policy::CurrentPolicy;
use publish::RecordPublisher;
use reflexive::ReflexiveAddresses;
use renewal::CertificateRenewal;
use replication::DefinitionReplicator;
use services::ServiceCache;
use sharing::SharingState;
use sources::TableSources;
use spread::RecordSpreader;
use store::RecordStore;
use subscriptions::AddressSubscriptions;
use tables::DerivedTables;
use transport::GossipTransport;
use trust::TrustState;
use verdicts::VerdictPoller;

/// The protocol versions this software speaks.
pub(crate) const PROTOCOL_VERSIONS: (u16, u16) = (1, 1);
/// The protocol period: probes, one digest exchange, queries about our routes.
const TICK: Duration = Duration::from_secs(1);

/// The gossip state machine.
///
/// The driver calls [`Self::handle_datagram`] for each datagram whose first byte is 32 or above, [`Self::handle_timeout`]
/// when [`Self::poll_timeout`] is due, and drains [`Self::poll_transmit`] and [`Self::poll_event`] after each call.
pub struct Gossip {
    local: Arc<LocalHost>,
    transport: GossipTransport,
    store: RecordStore,
    contacts: ContactHandler,
    detector: FailureDetector,
    queries: OutstandingQueries,
    reflexive: ReflexiveAddresses,
    address_proofs: AddressProofs,
    /// The networks of this host's own links.
    links: Vec<Prefix>,
    publisher: RecordPublisher,
    /// The bodies that this host has published of each sharded kind.
    shards: BTreeMap<RecordKind, ChunkPlacement<Vec<u8>>>,
    documents: DocumentStore,
    replication: DefinitionReplicator,
    spreader: RecordSpreader,
    verdicts: VerdictPoller,
    trust: TrustState,
    renewal: CertificateRenewal,
    former_member_calls: FormerMemberCalls,
    issuer: IssuerRole,
    joins: JoinForwarder,
    policy: CurrentPolicy,
    tables: DerivedTables,
    service_cache: ServiceCache,
    sharing: SharingState,
    subscriptions: AddressSubscriptions,
    pods: PodExchange,
    /// When the next protocol period begins.
    next_tick: Instant,
}

impl Gossip {
    /// Starts the state machine; first contacts go out with the first [`Self::handle_timeout`].
    ///
    /// `boot_epoch` must be greater than in every earlier run of this identity, and `seed` must come from the operating
    /// system's generator: the sealing keys of this run are drawn from it.
    ///
    /// # Errors
    /// When this host's record does not fit or there are too many members.
    pub fn new(config: GossipConfig, seed: [u8; 32], now: Instant, boot_epoch: u64) -> Result<Self, GossipError> {
        let mut rng = ChaCha20Rng::from_seed(seed);
        let box_secret = crate::crypto::random_key(&mut rng);
        Self::start(config, (boot_epoch, box_secret), rng, now, |_| {})
    }

    /// Starts a run with this boot epoch and sealing key. `prepare` acts before the first record is published.
    fn start(
        config: GossipConfig,
        (boot_epoch, box_secret): (u64, StaticSecret),
        rng: ChaCha20Rng,
        now: Instant,
        prepare: impl FnOnce(&mut Self),
    ) -> Result<Self, GossipError> {
        let local = Arc::new(LocalHost::new(config.identity, config.cluster, boot_epoch));
        let box_keys = BoxKeys::new(box_secret, now);
        let box_key = box_keys.current.public;
        let mut gossip = Self {
            transport: GossipTransport::new(Arc::clone(&local), box_keys, rng),
            store: RecordStore::default(),
            contacts: ContactHandler::new(Arc::clone(&local), now),
            detector: FailureDetector::new(local.host),
            queries: OutstandingQueries::default(),
            reflexive: ReflexiveAddresses::default(),
            address_proofs: AddressProofs::default(),
            links: Vec::new(),
            publisher: RecordPublisher::new(Arc::clone(&local), config.own, box_key),
            shards: BTreeMap::new(),
            documents: DocumentStore::new(now),
            replication: DefinitionReplicator::new(Arc::clone(&local), now),
            spreader: RecordSpreader::new(now),
            verdicts: VerdictPoller::new(now),
            trust: TrustState::new(Arc::clone(&local)),
            renewal: CertificateRenewal::default(),
            former_member_calls: FormerMemberCalls::default(),
            issuer: IssuerRole::new(),
            joins: JoinForwarder::default(),
            policy: CurrentPolicy::default(),
            tables: DerivedTables::new(config.foreign, now),
            service_cache: ServiceCache::default(),
            sharing: SharingState::default(),
            subscriptions: AddressSubscriptions::default(),
            pods: PodExchange::new(Arc::clone(&local)),
            next_tick: now + TICK,
            local,
        };
        gossip.transport.relaying.features = gossip.publisher.own().features;
        prepare(&mut gossip);
        let body = gossip.host_body(gossip.publisher.own())?;
        gossip.set_members(config.members, now)?;
        gossip.publish(gossip.local.key(RecordKind::HOST), body, now);
        // Whatever an earlier run announced is withdrawn until it is announced again.
        gossip.publish(gossip.local.key(RecordKind::ROUTES), Vec::new(), now);
        gossip.rebuild_tables();
        Ok(gossip)
    }

    /// The next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        self.transport.outbox.poll_transmit()
    }

    /// The next event. Record events come last, one per record.
    pub fn poll_event(&mut self) -> Option<GossipEvent> {
        self.transport.outbox.poll_event()
    }

    fn sources(&self) -> TableSources<'_> {
        TableSources::new(self.local.host, &self.transport.peers, &self.store, &self.publisher, &self.trust)
    }
}
