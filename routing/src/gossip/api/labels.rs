//! The driver's interface to the labels and names of containers, which travel in records or by subscription.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::identities::LabelsByAddress;
use overlay_wire::gossip::label_message::MAX_ADDRESSES;
use overlay_wire::gossip::names::{ContainerNames, NAME_KINDS, kind_of};
use overlay_wire::gossip::{GossipMessage, LabelMessage, LabelSet, RecordKind};

use crate::address_labels::AddressLabels;
use crate::gossip::remainders::{MoreLabels, are_shortened};
use crate::gossip::sharing;
use crate::gossip::sources::{self, TableSources};
use crate::gossip::view::{GossipEvent, SharingMode};
use crate::gossip::{Gossip, labels, names};
use crate::ownership::PrefixOwner;

impl Gossip {
    /// Sets the addresses of local containers whose labels are still pending. This takes effect when labels are next
    /// published. The addresses are in no record, so every host treats them as unknown.
    pub fn await_labels(&mut self, awaited: &BTreeSet<IpAddr>) {
        if self.tables.labels.set_awaited(awaited) {
            self.tables.invalidate();
        }
    }

    /// Publishes the labels of this host's containers, including those that have none. Returns how many addresses did
    /// not fit.
    pub fn publish_labels<L: Clone + Into<Arc<LabelSet>>>(
        &mut self,
        address_labels: &BTreeMap<IpAddr, L>,
        now: Instant,
    ) -> usize {
        self.refresh_sharing(now);
        let given = address_labels.iter().map(|(address, labels)| (*address, labels.clone().into()));
        let (changed, remainders) = self.tables.labels.set_own(given.collect());
        self.publish_table::<MoreLabels>(&remainders, &[], now);
        self.subscriptions.notify(&mut self.transport, self.tables.labels.own(), &changed, now);
        let left_out = if self.sharing.current == SharingMode::OnRequest {
            self.tables.labels.refresh_own(self.publisher.own(), &self.trust, &mut self.transport.outbox);
            0
        } else {
            self.publish_label_records(now)
        };
        self.rebuild_tables();
        left_out
    }

    /// Sets the label keys that rules name. If a container's labels overflow a record, these stay in it and so arrive first.
    pub fn prefer_labels(&mut self, keys: BTreeSet<String>, now: Instant) {
        if let Some(address_labels) = self.tables.labels.set_preferred_keys(keys) {
            self.publish_labels(&address_labels, now);
        }
    }

    /// Publishes the names of this host's containers.
    pub fn publish_names(&mut self, names: ContainerNames, now: Instant) {
        self.refresh_sharing(now);
        if self.sharing.current != SharingMode::OnRequest {
            self.publish_name_records(&names, now);
        }
        self.sharing.names = names;
        self.rebuild_tables();
    }

    /// Sends a member the labels of a local container, unless they were sent before. Call it when a flow from that
    /// container to the member begins.
    pub fn introduce_labels(&mut self, member: HostId, address: IpAddr, now: Instant) {
        let own = self.tables.labels.own();
        if self.sharing.current != SharingMode::OnRequest {
            labels::send_for_address(&mut self.transport, &self.store, member, address);
        } else if own.contains_key(&address) && !self.subscriptions.is_subscribed(member, address) {
            self.subscriptions.subscribe(&mut self.transport, own, member, &[address], now);
        }
    }

    /// Asks the owners of these addresses for their labels. One that publishes records is asked at most once a second.
    pub fn ask_labels(&mut self, addresses: &[IpAddr], now: Instant) {
        for (owner, addresses) in self.by_owner(addresses) {
            if self.shares_on_request(owner) {
                self.subscriptions.request(&mut self.transport, self.tables.labels.own(), owner, &addresses, now);
            } else {
                labels::request(&mut self.transport, owner, now);
            }
        }
    }

    /// Selects the addresses whose labels are unknown and arrive only on request.
    #[must_use]
    pub fn labels_to_ask_for(&self, addresses: &[IpAddr]) -> Vec<IpAddr> {
        let known = self.tables.labels.get();
        let on_request = self.by_owner(addresses).into_iter().filter(|(owner, _)| self.shares_on_request(*owner));
        let pairs = on_request.flat_map(|(owner, addresses)| addresses.into_iter().map(move |it| (owner, it)));
        pairs.filter(|(owner, address)| known.of_member(*owner, *address).is_none()).map(|(_, it)| it).collect()
    }

    /// Asks all members that share labels on request for their addresses with these labels, without retries. Returns how many members were
    /// asked.
    pub fn search_labels(&mut self, labels: &LabelSet) -> usize {
        let reachable = self.transport.peers.values().filter(|peer| peer.state.is_reachable());
        let asked: Vec<HostId> = reachable.map(|peer| peer.host).filter(|host| self.shares_on_request(*host)).collect();
        let message = GossipMessage::Labels(LabelMessage::Search(labels.clone()));
        asked.iter().for_each(|host| self.transport.send(*host, &message));
        asked.len()
    }

    /// The labels of the addresses in the overlay.
    #[must_use]
    pub fn address_labels(&self) -> Arc<AddressLabels> {
        Arc::clone(self.tables.labels.get())
    }

    /// The container names that members have published, limited to addresses that the publisher owns. Several members
    /// may use the same name, so each contributes only a few addresses per name and network.
    #[must_use]
    pub fn names(&self) -> BTreeMap<HostId, ContainerNames> {
        names::collect(&self.transport.peers, &self.store, self.tables.rib(), self.tables.networks.get())
    }

    /// The IPv4 and the IPv6 address of each of a member's containers that has both.
    #[must_use]
    pub fn address_pairs(&self, host: HostId) -> Vec<Vec<IpAddr>> {
        names::pairs(&self.store, self.tables.rib(), host)
    }

    /// How other members learn about this host's containers.
    #[must_use]
    pub fn sharing(&self) -> SharingMode {
        self.sharing.current
    }

    pub(super) fn handle_label_message(&mut self, host: HostId, message: LabelMessage, now: Instant) {
        let (transport, own) = (&mut self.transport, self.tables.labels.own());
        match message {
            LabelMessage::Request(addresses) => {
                self.subscriptions.subscribe(transport, own, host, &Vec::from_iter(addresses), now);
            }
            LabelMessage::Search(selector) => {
                let carries = |labels: &LabelSet| selector.iter().all(|(key, value)| labels.get(key) == Some(value));
                let found = own.iter().filter(|(_, labels)| carries(labels)).map(|(address, _)| *address);
                self.subscriptions.subscribe(transport, own, host, &found.take(MAX_ADDRESSES).collect::<Vec<_>>(), now);
            }
            LabelMessage::Update { version, entries } => {
                if self.subscriptions.handle_update(transport, host, version, entries.keys().copied().collect()) {
                    let shortened = entries.iter().filter(|(_, labels)| labels.as_ref().is_some_and(are_shortened));
                    let shortened: Vec<IpAddr> = shortened.map(|(address, _)| *address).collect();
                    self.receive_labels(host, entries);

                    // A packet may be waiting, and gossip takes a while to bring the remainders in a large cluster.
                    if shortened.iter().any(|address| self.tables.labels.get().of_member(host, *address).is_none()) {
                        labels::request(&mut self.transport, host, now);
                    }
                }
            }
            LabelMessage::Ack { version, addresses } => self.subscriptions.handle_ack(host, version, &addresses),
        }
    }

    /// Starts over with a member that has restarted. Its labels stay active until it has answered, so no flow has to wait.
    pub(super) fn renew_subscriptions(&mut self, host: HostId, now: Instant) {
        self.subscriptions.forget(host);
        let addresses: Vec<IpAddr> = self.tables.labels.received_from(host).map(|(address, _)| address).collect();
        self.subscriptions.request(&mut self.transport, self.tables.labels.own(), host, &addresses, now);
    }

    /// Withdraws the records about this host's containers when the cluster becomes large, and republishes them when it shrinks.
    pub(super) fn refresh_sharing(&mut self, now: Instant) {
        let sources =
            TableSources::new(self.local.host, &self.transport.peers, &self.store, &self.publisher, &self.trust);
        let Some(before) = self.sharing.decide(sources) else { return };
        self.transport.outbox.emit(GossipEvent::SharingChanged(self.sharing.current));
        if self.sharing.current == SharingMode::OnRequest {
            self.publish_label_records(now);
            self.publish_name_records(&ContainerNames::new(), now);
        } else if before == SharingMode::OnRequest {
            self.publish_label_records(now);
            self.publish_name_records(&self.sharing.names.clone(), now);
        }
    }

    pub(super) fn receive_labels(&mut self, host: HostId, entries: BTreeMap<IpAddr, Option<LabelSet>>) {
        let rib = Arc::clone(self.tables.rib());
        let (sources, outbox) = sources::split(&mut self.transport, &self.store, &self.publisher, &self.trust);
        if let Some(peer) = sources.peers.get(&host) {
            self.tables.labels.receive(peer, entries, sources.store, &rib, outbox);
        }
    }

    /// Publishes this host's label records, or withdraws them while labels are shared on request. Returns how many addresses did not fit.
    fn publish_label_records(&mut self, now: Instant) -> usize {
        let none = LabelsByAddress::new();
        let address_labels =
            if self.sharing.current == SharingMode::OnRequest { &none } else { self.tables.labels.own() };
        let published = std::mem::take(&mut self.sharing.label_chunks);
        let placed = overlay_wire::gossip::identities::place(published, address_labels);
        let left_out = placed.left_out;
        // Encoding cannot fail: the labels are valid and the chunk is within its size limit.
        let bodies = placed
            .each_ref()
            .map(|chunk| if chunk.is_empty() { Vec::new() } else { chunk.encode().unwrap_or_default() });
        self.sharing.label_chunks = placed.pieces;
        self.push_shards(RecordKind::IDENTITIES, bodies, now);
        self.tables.invalidate();
        left_out
    }

    fn publish_name_records(&mut self, names: &ContainerNames, now: Instant) {
        for kind in NAME_KINDS {
            let of_kind = names.iter().filter(|(name, _)| kind_of(name) == kind);
            let of_kind = of_kind.map(|(name, addresses)| (name.clone(), addresses.clone())).collect();
            let published = self.sharing.name_chunks.remove(&kind).unwrap_or_default();
            let placed = overlay_wire::gossip::names::place(published, &of_kind);
            // Encoding cannot fail: the names are valid and the chunk is within its size limit.
            let bodies = placed.each_ref().map(|chunk| {
                if chunk.names.is_empty() { Vec::new() } else { chunk.encode_as(kind).unwrap_or_default() }
            });
            self.sharing.name_chunks.insert(kind, placed.pieces);
            self.publish_shards(kind, bodies, now);
        }
    }

    fn shares_on_request(&self, host: HostId) -> bool {
        self.transport.peers.get(&host).is_some_and(|peer| sharing::shares_on_request(&self.store, peer))
    }

    /// Groups the addresses that belong to other members.
    fn by_owner(&self, addresses: &[IpAddr]) -> BTreeMap<HostId, Vec<IpAddr>> {
        let mut groups: BTreeMap<HostId, Vec<IpAddr>> = BTreeMap::new();
        for address in addresses {
            if let Some(PrefixOwner::Member(owner)) = self.tables.rib().owner(*address) {
                groups.entry(owner).or_default().push(*address);
            }
        }
        groups
    }
}
