//! Subscriptions to single addresses. Labels and pods each have their own.
//!
//! A large Kubernetes cluster starts and ends too many pods to tell every member about each. Its nodes therefore keep their pods
//! out of their records. A member subscribes to the addresses that it needs, and their owner tells it of every change until the
//! address is gone. Requests are repeated until they are answered and updates until they are acknowledged, so a subscription
//! costs no traffic while nothing changes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::identities::LabelsByAddress;
use overlay_wire::gossip::label_message::MAX_ADDRESSES;
use overlay_wire::gossip::{GossipMessage, LabelMessage};

use super::labels::MAX_RECEIVED;
use super::peer::ANSWER_RATE;
use super::saved::SavedSubscriptions;
use super::transport::GossipTransport;

/// The first and the longest pause before a request or an update is repeated.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));
/// How many repetitions follow each other at the first pause. Packets wait three seconds for labels.
const QUICK_RETRIES: u32 = 8;

/// A kind of per-address data that members subscribe to, and its messages.
pub(super) trait SubscriptionTopic {
    /// Whether this host has data for an address.
    fn has(&self, address: &IpAddr) -> bool;

    /// The message that requests another member's data for these addresses.
    fn request(&self, addresses: BTreeSet<IpAddr>) -> GossipMessage;

    /// Sends as many updates as the member's budget allows; the rest goes with a repetition.
    fn send_updates(
        &self,
        transport: &mut GossipTransport,
        member: HostId,
        version: u64,
        list: &[IpAddr],
        now: Instant,
    );
}

/// The subscribers to this host's addresses, and the unanswered messages.
#[derive(Debug, Default)]
pub(super) struct AddressSubscriptions {
    /// Goes up with every change to this host's addresses.
    version: u64,
    /// Only addresses that exist have subscribers.
    subscribers: BTreeSet<(IpAddr, HostId)>,
    unanswered: BTreeMap<HostId, PendingMessages>,
    /// No repetition is due before this.
    next_retry: Option<Instant>,
}

/// The requests and updates that one member has yet to answer.
#[derive(Debug)]
struct PendingMessages {
    /// Its addresses that this host has asked for.
    requests: BTreeSet<IpAddr>,
    /// This host's addresses, each with the version that it has to acknowledge.
    updates: BTreeMap<IpAddr, u64>,
    due: Instant,
    /// The repetitions since it last answered.
    retries: u32,
}

impl AddressSubscriptions {
    /// When [`Self::retry`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_retry
    }

    /// The version that messages about this host's addresses carry now.
    pub(super) fn version(&self) -> u64 {
        self.version
    }

    pub(super) fn save(&self) -> SavedSubscriptions {
        let open = |(member, it): (&HostId, &PendingMessages)| {
            (*member, it.requests.iter().copied().collect(), it.updates.keys().copied().collect())
        };
        let unanswered = self.unanswered.iter().map(open).collect();
        SavedSubscriptions { version: self.version, subscribers: self.subscribers.clone(), unanswered }
    }

    /// Makes messages carry this version, which must be above all of a predecessor's.
    pub(super) fn continue_from(&mut self, version: u64) {
        self.version = version;
    }

    /// Takes over a predecessor's subscribers, and repeats the messages that it had no answer to.
    pub(super) fn load(&mut self, saved: SavedSubscriptions, now: Instant) {
        let version = self.version;
        self.subscribers = saved.subscribers;
        for (member, requests, updates) in saved.unanswered {
            let unanswered = self.unanswered_of(member, now);
            unanswered.requests.extend(requests);
            unanswered.updates.extend(updates.into_iter().map(|address| (address, version)));
        }
    }

    /// Asks a member about its addresses, except those with an outstanding request.
    pub(super) fn request(
        &mut self,
        transport: &mut GossipTransport,
        topic: &impl SubscriptionTopic,
        owner: HostId,
        addresses: &[IpAddr],
        now: Instant,
    ) {
        let requests = &mut self.unanswered_of(owner, now).requests;
        let is_new = |address: &IpAddr| requests.len() < MAX_RECEIVED && requests.insert(*address);
        send_requests(transport, topic, owner, &addresses.iter().copied().filter(is_new).collect::<Vec<_>>());
    }

    pub(super) fn is_subscribed(&self, member: HostId, address: IpAddr) -> bool {
        self.subscribers.contains(&(address, member))
    }

    /// Subscribes a member to these addresses and sends it their current data.
    pub(super) fn subscribe(
        &mut self,
        transport: &mut GossipTransport,
        own: &impl SubscriptionTopic,
        member: HostId,
        addresses: &[IpAddr],
        now: Instant,
    ) {
        if self.enrol(own, member, addresses) {
            self.update(transport, own, member, addresses, now);
        }
    }

    /// Subscribes a member to these addresses without sending their current data. Returns `false` if there are none, or no room.
    pub(super) fn enrol(&mut self, own: &impl SubscriptionTopic, member: HostId, addresses: &[IpAddr]) -> bool {
        // Changes are always queued, so this bounds what a member that never acknowledges can leave here.
        if addresses.is_empty() || self.unanswered.get(&member).is_some_and(|it| it.updates.len() >= MAX_RECEIVED) {
            return false;
        }
        let existing = addresses.iter().filter(|address| own.has(address));
        self.subscribers.extend(existing.map(|address| (*address, member)));
        true
    }

    /// Notifies the subscribers of addresses that have changed or are gone.
    pub(super) fn notify(
        &mut self,
        transport: &mut GossipTransport,
        own: &impl SubscriptionTopic,
        changed: &[IpAddr],
        now: Instant,
    ) {
        self.version += 1;
        // A retry carries the data that is current by then. A member that has not acknowledged the removal of an address will therefore
        // learn of its next use, and must be notified when that ends too.
        for (member, it) in &self.unanswered {
            let reused = changed.iter().filter(|address| it.updates.contains_key(address) && own.has(address));
            self.subscribers.extend(reused.map(|address| (*address, *member)));
        }
        let mut by_member: BTreeMap<HostId, Vec<IpAddr>> = BTreeMap::new();
        for address in changed {
            let all = self.subscribers.range((*address, HostId([0; 16]))..=(*address, HostId([0xff; 16])));
            for (_, member) in all.copied().collect::<Vec<_>>() {
                by_member.entry(member).or_default().push(*address);
                if !own.has(address) {
                    self.subscribers.remove(&(*address, member));
                }
            }
        }
        by_member.into_iter().for_each(|(member, addresses)| self.update(transport, own, member, &addresses, now));
    }

    /// Acknowledges a member's label update, and returns whether to apply it. An update that arrives after a newer one is ignored, because
    /// it could restore a removed address. The member resends any part that still holds.
    pub(super) fn handle_update(
        &mut self,
        transport: &mut GossipTransport,
        owner: HostId,
        version: u64,
        addresses: BTreeSet<IpAddr>,
    ) -> bool {
        if !transport.peers.get_mut(&owner).is_some_and(|peer| peer.labels.advance_to(version)) {
            return false;
        }
        self.handle_answer(owner, &addresses);
        transport.send(owner, &GossipMessage::Labels(LabelMessage::Ack { version, addresses }));
        true
    }

    /// Stops repeating the requests that a member has answered.
    pub(super) fn handle_answer(&mut self, owner: HostId, addresses: &BTreeSet<IpAddr>) {
        self.note_answer(owner, |it| it.requests.retain(|address| !addresses.contains(address)));
    }

    /// Stops repeating the updates that a member has acknowledged.
    pub(super) fn handle_ack(&mut self, member: HostId, version: u64, addresses: &BTreeSet<IpAddr>) {
        let is_open = |address: &IpAddr, needed: &mut u64| *needed > version || !addresses.contains(address);
        self.note_answer(member, |it| it.updates.retain(is_open));
    }

    /// Forgets a member that has restarted, since it has lost the updates sent to it.
    pub(super) fn forget(&mut self, member: HostId) {
        self.subscribers.retain(|(_, subscriber)| *subscriber != member);
        self.unanswered.remove(&member);
    }

    /// Repeats the requests and updates that are due.
    pub(super) fn retry(&mut self, transport: &mut GossipTransport, own: &impl SubscriptionTopic, now: Instant) {
        self.unanswered.retain(|member, it| !it.is_empty() && transport.peers.contains_key(member));
        for (member, it) in self.unanswered.iter_mut().filter(|(_, it)| it.due <= now) {
            it.retries = it.retries.saturating_add(1);
            it.due = now + (RETRY.0 * (1 << it.retries.saturating_sub(QUICK_RETRIES).min(8))).min(RETRY.1);
            if transport.peers.get(member).is_some_and(|peer| peer.state.is_reachable()) {
                send_requests(transport, own, *member, &it.requests.iter().copied().collect::<Vec<_>>());
                own.send_updates(transport, *member, self.version, &Vec::from_iter(it.updates.keys().copied()), now);
            }
        }
        self.next_retry = self.unanswered.values().map(|it| it.due).min();
    }

    fn update(
        &mut self,
        transport: &mut GossipTransport,
        own: &impl SubscriptionTopic,
        member: HostId,
        list: &[IpAddr],
        now: Instant,
    ) {
        let version = self.version;
        self.unanswered_of(member, now).updates.extend(list.iter().map(|address| (*address, version)));
        own.send_updates(transport, member, version, list, now);
    }

    /// A member's entry, due for a repetition soon.
    fn unanswered_of(&mut self, member: HostId, now: Instant) -> &mut PendingMessages {
        let due = now + RETRY.0;
        self.next_retry = Some(self.next_retry.map_or(due, |next| next.min(due)));
        let empty = || PendingMessages { requests: BTreeSet::new(), updates: BTreeMap::new(), due, retries: 0 };
        let entry = self.unanswered.entry(member).or_insert_with(empty);
        entry.due = entry.due.min(due);
        entry
    }

    fn note_answer(&mut self, member: HostId, remove: impl FnOnce(&mut PendingMessages)) {
        let Some(entry) = self.unanswered.get_mut(&member) else { return };
        remove(entry);
        entry.retries = 0;
        if entry.is_empty() {
            self.unanswered.remove(&member);
        }
    }
}

impl PendingMessages {
    fn is_empty(&self) -> bool {
        self.requests.is_empty() && self.updates.is_empty()
    }
}

impl SubscriptionTopic for LabelsByAddress {
    fn has(&self, address: &IpAddr) -> bool {
        self.contains_key(address)
    }

    fn request(&self, addresses: BTreeSet<IpAddr>) -> GossipMessage {
        GossipMessage::Labels(LabelMessage::Request(addresses))
    }

    fn send_updates(
        &self,
        transport: &mut GossipTransport,
        member: HostId,
        version: u64,
        list: &[IpAddr],
        now: Instant,
    ) {
        let entries = list.iter().map(|address| (*address, self.get(address).cloned()));
        for message in LabelMessage::updates(version, entries).into_iter().map(GossipMessage::Labels) {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            if !may_send(transport, member, bytes.len(), now) {
                return;
            }
            transport.send(member, &message);
        }
    }
}

/// Takes bytes from a member's budget, and returns whether they may be sent. As with records, a member first has to answer a probe
/// at its current address, or a forged source address could direct the bytes at a third party.
pub(super) fn may_send(transport: &mut GossipTransport, member: HostId, bytes: usize, now: Instant) -> bool {
    let Some(peer) = transport.peers.get_mut(&member) else { return false };
    if !peer.is_path_validated() {
        transport.prompt_probe(member, now);
        return false;
    }
    let has_budget = peer.answer_budget.take(ANSWER_RATE, bytes as u64, now);
    transport.outbox.counters.rate_limited += u64::from(!has_budget);
    has_budget
}

fn send_requests(transport: &mut GossipTransport, topic: &impl SubscriptionTopic, owner: HostId, addresses: &[IpAddr]) {
    for part in addresses.chunks(MAX_ADDRESSES) {
        transport.send(owner, &topic.request(part.iter().copied().collect()));
    }
}
