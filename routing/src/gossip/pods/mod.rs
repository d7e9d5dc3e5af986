//! The exchange of PODS records between Kubernetes nodes, for network policies.
//!
//! A node subscribes to the addresses that it needs, and their owner tells it of every change until the pod ends. Whenever the
//! owner may have lost the subscriptions or failed to deliver a change, the subscriber asks again for all that it knows. Only nodes
//! take part, on either side.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::gossip::GossipMessage;
use overlay_wire::gossip::pod_message::{PodMessage, SendReason};
use overlay_wire::kubernetes::policy::Workload;
use overlay_wire::{HostId, Prefix};

use super::local::LocalHost;
use super::outbox::Outbox;
use super::saved::{COUNTER_MARGIN, SavedPods};
use super::sharing::is_node;
use super::sources::TableSources;
use super::store::RecordStore;
use super::subscriptions::{AddressSubscriptions, SubscriptionTopic as _};
use super::transport::GossipTransport;
use super::view::{GossipEvent, MemberState};
use crate::ownership::PrefixOwner;
use crate::rib::{ClaimSource, Rib};

mod known;
mod own;

use known::{KnownPods, RecordSigner};
use own::OwnPodRecords;

/// How long a request for an address without a record is remembered. It outlasts the longest pause between two repetitions.
const EARLY_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The most such requests of one node.
const MAX_EARLY_REQUESTS: usize = 512;
/// The pods of a node that is out of reach are forgotten after this much silence: half the cooldown of an address.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);

/// This node's pods, those of other nodes, and the subscriptions in both directions.
pub(super) struct PodExchange {
    local: Arc<LocalHost>,
    own: OwnPodRecords,
    known: KnownPods,
    subscriptions: AddressSubscriptions,
    /// The addresses that nodes have asked for before there was a record, and until when they are remembered.
    early: BTreeMap<HostId, BTreeMap<IpAddr, Instant>>,
    nodes: NodeSet,
}

/// The participating nodes, as of the last rebuild of the routes.
#[derive(Default)]
struct NodeSet {
    /// Whether this host is a node.
    includes_self: bool,
    /// The other nodes, and the container prefixes that they own.
    prefixes: BTreeMap<HostId, Vec<Prefix>>,
    rib: Arc<Rib>,
}

impl PodExchange {
    pub(super) fn new(local: Arc<LocalHost>) -> Self {
        Self {
            own: OwnPodRecords::new(Arc::clone(&local)),
            known: KnownPods::default(),
            subscriptions: AddressSubscriptions::default(),
            early: BTreeMap::new(),
            nodes: NodeSet::default(),
            local,
        }
    }

    pub(super) fn save(&self) -> SavedPods {
        SavedPods { version: self.own.version, subscriptions: self.subscriptions.save(), known: self.known.save() }
    }

    /// Starts the versions above those of a predecessor.
    pub(super) fn continue_from(&mut self, saved: &SavedPods) {
        self.own.version = if saved.version == 0 { 0 } else { saved.version.saturating_add(COUNTER_MARGIN) };
        self.subscriptions.continue_from(saved.subscriptions.version.saturating_add(COUNTER_MARGIN));
    }

    /// Takes over the pods that a predecessor knew, and its subscriptions.
    pub(super) fn load(&mut self, saved: SavedPods, outbox: &mut Outbox, now: Instant) {
        self.subscriptions.load(saved.subscriptions, now);
        self.known = KnownPods::load(saved.known);
        outbox.emit(GossipEvent::PodsChanged);
    }

    pub(super) fn known(&self) -> impl Iterator<Item = (IpAddr, &Workload)> {
        self.known.iter()
    }

    pub(super) fn workload(&self, address: IpAddr) -> Option<&Workload> {
        self.known.get(self.nodes.owner(address)?, address)
    }

    pub(super) fn node_prefixes(&self) -> Vec<Prefix> {
        let mut prefixes: Vec<Prefix> = self.nodes.prefixes.values().flatten().copied().collect();
        prefixes.sort_unstable();
        prefixes
    }

    /// When [`Self::retry`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.subscriptions.poll_timeout()
    }

    /// Repeats the requests and updates that are due.
    pub(super) fn retry(&mut self, transport: &mut GossipTransport, now: Instant) {
        self.subscriptions.retry(transport, &self.own, now);
    }

    /// Replaces this node's workloads, notifies the nodes that asked for them, and returns the addresses that do not fit a record.
    pub(super) fn publish(
        &mut self,
        transport: &mut GossipTransport,
        workloads: &BTreeMap<IpAddr, Workload>,
        now: Instant,
    ) -> Vec<IpAddr> {
        let is_first = !self.own.is_published();
        let changed = self.own.replace(workloads);
        self.subscriptions.notify(transport, &self.own, &changed, now);
        for (member, asked) in &mut self.early {
            // Requests from before the first publication have had no answer at all.
            let ready: Vec<IpAddr> = asked.keys().filter(|it| is_first || self.own.has(it)).copied().collect();
            asked.retain(|address, _| !self.own.has(address));
            self.subscriptions.subscribe(transport, &self.own, *member, &ready, now);
        }
        self.own.left_out()
    }

    /// Subscribes to those of the addresses that belong to other nodes and are not known.
    pub(super) fn ask(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        addresses: &[IpAddr],
        now: Instant,
    ) {
        let mut by_owner: BTreeMap<HostId, Vec<IpAddr>> = BTreeMap::new();
        for address in addresses {
            if let Some(owner) = self.nodes.owner(*address).filter(|it| self.known.get(*it, *address).is_none()) {
                by_owner.entry(owner).or_default().push(*address);
            }
        }
        for (owner, addresses) in by_owner {
            if self.nodes.speaks_with(store, owner) {
                self.subscriptions.request(transport, &self.own, owner, &addresses, now);
            }
        }
    }

    /// Subscribes a node to one of this node's addresses, unless it is subscribed already.
    pub(super) fn introduce(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        member: HostId,
        address: IpAddr,
        now: Instant,
    ) {
        let is_new = self.own.has(&address) && !self.subscriptions.is_subscribed(member, address);
        if is_new && self.nodes.speaks_with(store, member) {
            self.subscriptions.subscribe(transport, &self.own, member, &[address], now);
        }
    }

    pub(super) fn handle_message(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        message: PodMessage,
        now: Instant,
    ) {
        if !self.nodes.includes_self || !self.nodes.prefixes.contains_key(&host) {
            transport.outbox.counters.records_refused += u64::from(matches!(message, PodMessage::Records { .. }));
            return;
        }
        match message {
            PodMessage::Request(addresses) => self.answer(transport, host, &Vec::from_iter(addresses), now),
            PodMessage::Records { occasion, version, pieces } => {
                let (Some(peer), Some(body)) = (transport.peers.get(&host), store.host_body(host)) else { return };
                if !self.known.advance_to(host, version) {
                    return;
                }
                let owns = &|address| self.nodes.owner(address) == Some(host);
                let (identity, cluster) = (peer.member.identity, &self.local.cluster);
                let signer = RecordSigner { host, identity, cluster, boot_epoch: body.boot_epoch, owns };
                let mut addresses = BTreeSet::new();
                for chunk in pieces {
                    let address = chunk.address;
                    if self.known.handle_chunk(&signer, chunk, &mut transport.outbox.counters) {
                        addresses.insert(address);
                    }
                }
                self.subscriptions.handle_answer(host, &addresses);
                if occasion == SendReason::Update && !addresses.is_empty() {
                    transport.send(host, &GossipMessage::Pods(PodMessage::Ack { version, addresses }));
                }
                self.report(&mut transport.outbox);
            }
            PodMessage::Ack { version, addresses } => self.subscriptions.handle_ack(host, version, &addresses),
        }
    }

    /// Starts over with a member that has restarted. Its pods stay active until it has answered, so no flow has to wait.
    pub(super) fn handle_restart(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        now: Instant,
    ) {
        self.subscriptions.forget(host);
        self.early.remove(&host);
        self.known.begin_run(host);
        self.confirm(transport, store, host, now);
    }

    /// Requests all of a member's known pods again, and forgets those that can no longer be requested.
    pub(super) fn confirm(&mut self, transport: &mut GossipTransport, store: &RecordStore, host: HostId, now: Instant) {
        let addresses = self.known.addresses_of(host);
        if addresses.is_empty() {
            return;
        }
        if self.nodes.speaks_with(store, host) {
            self.subscriptions.request(transport, &self.own, host, &addresses, now);
        } else {
            self.known.forget(host);
            self.report(&mut transport.outbox);
        }
    }

    /// Forgets old requests, and the pods of nodes that have been out of reach for so long that they may reuse addresses.
    pub(super) fn tick(&mut self, transport: &mut GossipTransport, now: Instant) {
        self.early.retain(|_, asked| {
            asked.retain(|_, until| *until > now);
            !asked.is_empty()
        });
        for peer in self.known.hosts().iter().filter_map(|host| transport.peers.get(host)) {
            let is_silent = peer.last_heard.is_none_or(|at| now.saturating_duration_since(at) >= SILENCE_TIMEOUT);
            if is_silent && matches!(peer.state, MemberState::Down | MemberState::Degraded) {
                self.known.retain(peer.host, |_| false);
            }
        }
        self.report(&mut transport.outbox);
    }

    /// Follows a rebuild of the routes: forgets hosts that are no longer nodes, and addresses that have changed their owner.
    pub(super) fn refresh_nodes(&mut self, sources: TableSources<'_>, rib: &Arc<Rib>, outbox: &mut Outbox) {
        let before = std::mem::replace(&mut self.nodes, NodeSet::new(sources, rib));
        let nodes = &self.nodes;
        let has_moved = before.prefixes != nodes.prefixes;
        if !has_moved && before.includes_self == nodes.includes_self && Arc::ptr_eq(&before.rib, rib) {
            return;
        }
        let takes_part = |host: &HostId| nodes.includes_self && nodes.prefixes.contains_key(host);
        for host in before.prefixes.keys().filter(|host| before.includes_self && !takes_part(host)) {
            self.subscriptions.forget(*host);
            self.early.remove(host);
            self.known.forget(*host);
        }
        for host in self.known.hosts() {
            self.known.retain(host, |address| nodes.owner(address) == Some(host));
        }
        if self.known.take_changed() || has_moved {
            outbox.emit(GossipEvent::PodsChanged);
        }
    }

    fn answer(&mut self, transport: &mut GossipTransport, member: HostId, addresses: &[IpAddr], now: Instant) {
        for address in addresses.iter().filter(|address| !self.own.has(address)) {
            let asked = self.early.entry(member).or_default();
            if asked.len() < MAX_EARLY_REQUESTS || asked.contains_key(address) {
                asked.insert(*address, now + EARLY_REQUEST_TIMEOUT);
            }
        }
        if self.own.is_published() && self.subscriptions.enrol(&self.own, member, addresses) {
            self.own.send(transport, member, SendReason::Answer, self.subscriptions.version(), addresses, now);
        }
    }

    fn report(&mut self, outbox: &mut Outbox) {
        if self.known.take_changed() {
            outbox.emit(GossipEvent::PodsChanged);
        }
    }
}

impl NodeSet {
    fn new(sources: TableSources<'_>, rib: &Arc<Rib>) -> Self {
        let nodes = sources.peers.values().filter(|peer| is_node(peer.authority.certificate()));
        let mut prefixes: BTreeMap<HostId, Vec<Prefix>> = nodes.map(|peer| (peer.host, Vec::new())).collect();
        for claim in rib.best().filter(|claim| matches!(claim.source, ClaimSource::HostRecord { .. })) {
            if let PrefixOwner::Member(host) = claim.owner
                && let Some(owned) = prefixes.get_mut(&host)
            {
                owned.push(claim.prefix);
            }
        }
        Self { includes_self: is_node(sources.trust.certificate()), prefixes, rib: Arc::clone(rib) }
    }

    /// The other node that may have a pod at an address. A network that it announces behind itself has no pods.
    fn owner(&self, address: IpAddr) -> Option<HostId> {
        let Some(PrefixOwner::Member(host)) = self.rib.owner(address) else { return None };
        self.prefixes.get(&host)?.iter().any(|prefix| prefix.contains(address)).then_some(host)
    }

    /// Whether both hosts are nodes, and the other one's HOST record has arrived.
    fn speaks_with(&self, store: &RecordStore, host: HostId) -> bool {
        self.includes_self && self.prefixes.contains_key(&host) && store.host_body(host).is_some()
    }
}
