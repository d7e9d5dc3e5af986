//! Container labels: published by the container's host, and accepted only if that host owns the address.
//!
//! A record is pushed to a few members as soon as it is published, and to any member that a new flow goes to. From
//! there it spreads like any other record. A member that is missing one asks for it. Labels that arrive by subscription
//! take precedence over records, because they are never older.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::gossip::document::ShardLimits;
use overlay_wire::gossip::identities::LabelsByAddress;
use overlay_wire::gossip::{GossipMessage, IdentitiesBody, LabelSet, Record, RecordKey, RecordKind};
use overlay_wire::membership::SerialNumber;
use overlay_wire::{HostId, Prefix};

use super::config::OwnHost;
use super::documents::document_key;
use super::networks::host_addresses;
use super::outbox::Outbox;
use super::peer::Peer;
use super::remainders::{MoreLabels, RemainderParts, are_shortened, shorten_labels, whole_labels};
use super::sources::TableSources;
use super::store::RecordStore;
use super::transport::{GossipTransport, record_messages};
use super::trust::TrustState;
use super::view::{GossipEvent, MemberAuthority, MemberState};
use crate::address_labels::{AddressLabels, HostLabels};
use crate::ownership::PrefixOwner;
use crate::rib::{ClaimSource, Rib, RouteClaim};

/// How many members a new record is sent to immediately.
const PUSH_FANOUT: usize = 16;
/// The shards that are records.
const SHARDS: std::ops::Range<u16> = 0..ShardLimits::known(RecordKind::IDENTITIES).in_records as u16;
/// The minimum interval between two requests to one member.
const REQUEST_GAP: Duration = Duration::from_secs(1);

/// The most addresses of one member whose labels are kept by subscription: a thousand pods in both families.
pub(super) const MAX_RECEIVED: usize = 2048;

/// The inputs to a host's labels apart from the routes: its records by shard, version and signature, and its
/// certificate.
type LabelInputs = (Vec<(u16, u64, [u8; 8])>, Option<SerialNumber>);

/// The labels of this host's containers. Unchanged ones are compared by pointer.
type ContainerLabels = BTreeMap<IpAddr, Arc<LabelSet>>;

/// The labels of all addresses in the overlay, with a cache per member.
#[derive(Debug, Default)]
pub(super) struct LabelTable {
    all: Arc<AddressLabels>,
    members: BTreeMap<HostId, (LabelInputs, Arc<HostLabels>)>,
    own: Arc<HostLabels>,
    /// The labels of this host's containers, as the driver gave them.
    given: ContainerLabels,
    /// The same, shortened to fit records and messages.
    published: LabelsByAddress,
    /// The labels that the shortened ones lack.
    remainders: BTreeMap<IpAddr, RemainderParts>,
    /// The keys that shortened labels keep first.
    preferred_keys: BTreeSet<String>,
    /// The labels that members have sent by subscription.
    received: BTreeMap<(HostId, IpAddr), Arc<LabelSet>>,
    /// Local addresses whose labels are not known yet.
    awaited: BTreeSet<IpAddr>,
    is_awaiting_changed: bool,
    uncertain: Vec<Prefix>,
}

impl LabelTable {
    pub(super) fn get(&self) -> &Arc<AddressLabels> {
        &self.all
    }

    /// The labels of this host's containers, shortened to fit records and messages.
    pub(super) fn own(&self) -> &LabelsByAddress {
        &self.published
    }

    /// Replaces the labels of this host's containers, with effect from the next rebuild. Returns the addresses that have changed, and
    /// the labels that [`Self::own`] lacks.
    pub(super) fn set_own(&mut self, given: ContainerLabels) -> (Vec<IpAddr>, RemainderParts) {
        let before = std::mem::replace(&mut self.given, given);
        let (mut before, mut gone, mut changed) = (before.iter().peekable(), Vec::new(), Vec::new());
        for (address, labels) in &self.given {
            gone.extend(std::iter::from_fn(|| before.next_if(|it| it.0 < address)).map(|it| *it.0));
            if before.next_if(|it| it.0 == address).is_some_and(|it| it.1 == labels) {
                continue;
            }
            let mut remainder = RemainderParts::new();
            let short = shorten_labels(labels, &self.preferred_keys, &mut remainder);
            self.remainders.insert(*address, remainder);
            if self.published.get(address) != Some(&short) {
                self.published.insert(*address, short.into_owned());
                changed.push(*address);
            }
        }
        gone.extend(before.map(|it| *it.0));
        for address in &gone {
            self.published.remove(address);
            self.remainders.remove(address);
        }
        ([gone, changed].concat(), self.remainders.values().flat_map(RemainderParts::clone).collect())
    }

    /// Sets the keys that shortened labels keep first. Returns this host's labels for [`Self::set_own`] if they must be shortened again.
    pub(super) fn set_preferred_keys(&mut self, keys: BTreeSet<String>) -> Option<ContainerLabels> {
        let is_new = std::mem::replace(&mut self.preferred_keys, keys) != self.preferred_keys;
        (is_new && self.published.values().any(are_shortened)).then(|| std::mem::take(&mut self.given))
    }

    /// Applies the labels of this host's containers without a rebuild, which takes a pass over all members.
    pub(super) fn refresh_own(&mut self, own_host: &OwnHost, trust: &TrustState, outbox: &mut Outbox) {
        let own = self.own_labels(own_host, trust);
        if *self.own != own {
            self.own = Arc::new(own);
            Arc::make_mut(&mut self.all).replace(None, Arc::clone(&self.own));
            outbox.emit(GossipEvent::LabelsChanged);
        }
    }

    /// Replaces the local addresses whose labels are not known yet, and returns whether they have changed.
    pub(super) fn set_awaited(&mut self, awaited: &BTreeSet<IpAddr>) -> bool {
        self.is_awaiting_changed |= self.awaited != *awaited;
        self.awaited.clone_from(awaited);
        self.is_awaiting_changed
    }

    /// The labels that a member has sent by subscription.
    pub(super) fn received_from(&self, host: HostId) -> impl Iterator<Item = (IpAddr, &Arc<LabelSet>)> {
        let all = (host, Ipv4Addr::UNSPECIFIED.into())..=(host, Ipv6Addr::from_bits(u128::MAX).into());
        self.received.range(all).map(|((_, address), labels)| (*address, labels))
    }

    /// Applies a member's update without a rebuild.
    pub(super) fn receive(
        &mut self,
        peer: &Peer,
        entries: BTreeMap<IpAddr, Option<LabelSet>>,
        store: &RecordStore,
        rib: &Rib,
        outbox: &mut Outbox,
    ) {
        let mut count = self.received_from(peer.host).count();
        for (address, labels) in entries {
            count -= usize::from(self.received.remove(&(peer.host, address)).is_some());
            let Some(labels) = labels else { continue };
            if count < MAX_RECEIVED && rib.owner(address) == Some(PrefixOwner::Member(peer.host)) {
                self.received.insert((peer.host, address), Arc::new(labels));
                count += 1;
            } else {
                outbox.counters.identities_refused += 1;
            }
        }
        let (labels, _) = labels_of(store, peer, rib, self.received_from(peer.host));
        // A member without an entry is new, and the rebuild that is due adds it.
        if let Some((_, known)) = self.members.get_mut(&peer.host).filter(|(_, known)| **known != labels) {
            *known = Arc::new(labels);
            Arc::make_mut(&mut self.all).replace(Some(peer.host), Arc::clone(known));
            outbox.emit(GossipEvent::LabelsChanged);
        }
    }

    /// Merges the labels that members published for addresses that they own.
    pub(super) fn rebuild(&mut self, sources: TableSources<'_>, rib: &Rib, claims_changed: bool, outbox: &mut Outbox) {
        let TableSources { own_host, peers, store, trust, .. } = sources;
        let mut changed = claims_changed | std::mem::take(&mut self.is_awaiting_changed);
        if claims_changed {
            let of_member = |claim: &&RouteClaim| {
                matches!(claim.owner, PrefixOwner::Member(_)) && matches!(claim.source, ClaimSource::HostRecord { .. })
            };
            self.uncertain = rib.best().filter(of_member).map(|claim| claim.prefix).collect();
        }
        let before = self.members.len();
        self.members.retain(|host, _| peers.get(host).is_some());
        if self.members.len() != before {
            self.received.retain(|(host, _), _| peers.contains_key(host));
            changed = true;
        }
        let mut refusals = Vec::new();
        for peer in peers.values() {
            let stamp = label_inputs(store, peer);
            if !claims_changed && self.members.get(&peer.host).is_some_and(|(known, _)| *known == stamp) {
                continue;
            }
            let (labels, refused) = labels_of(store, peer, rib, self.received_from(peer.host));
            let has_changed = self.members.get(&peer.host).is_none_or(|(known, _)| *known != stamp);
            if let Some(address) = refused.first().filter(|_| has_changed) {
                refusals.push((peer.host, *address, refused.len()));
            }
            self.members.insert(peer.host, (stamp, Arc::new(labels)));
            changed = true;
        }
        let own = self.own_labels(own_host, trust);
        if *self.own != own {
            self.own = Arc::new(own);
            changed = true;
        }
        if changed {
            let members = self.members.iter().map(|(host, (_, of_host))| (Some(*host), Arc::clone(of_host)));
            let hosts = members.chain([(None, Arc::clone(&self.own))]).collect();
            let awaited = self.awaited.iter().map(|address| Prefix::host(*address));
            let labels = AddressLabels::new(hosts, self.uncertain.iter().copied().chain(awaited).collect());
            if *self.all != labels {
                self.all = Arc::new(labels);
                outbox.emit(GossipEvent::LabelsChanged);
            }
        }

        for (host, address, count) in refusals {
            outbox.counters.identities_refused += count as u64;
            outbox.emit(GossipEvent::LabelsRefused { host, address, count });
        }
    }

    fn own_labels(&self, own_host: &OwnHost, trust: &TrustState) -> HostLabels {
        let mut found: BTreeMap<IpAddr, Arc<LabelSet>> = self
            .given
            .iter()
            .filter(|(address, _)| own_host.prefixes.iter().any(|prefix| prefix.contains(**address)))
            .map(|(address, labels)| (*address, Arc::clone(labels)))
            .collect();
        let certificate = trust.certificate();
        let of_host = Arc::new(certificate.map(|own| own.certificate.labels.clone()).unwrap_or_default());
        found.extend(host_addresses(&own_host.prefixes).map(|address| (address, Arc::clone(&of_host))));
        HostLabels { addresses: found.into_iter().collect() }
    }
}

/// Sends our records to a bounded number of reachable members; in a small cluster, to all of them.
pub(super) fn send_at_once(transport: &mut GossipTransport, records: &[Record]) {
    let up = transport.peers.values().filter(|peer| peer.state == MemberState::Up);
    let members: Vec<HostId> = up.take(PUSH_FANOUT).map(|peer| peer.host).collect();
    for member in members {
        send_records(transport, member, records.to_vec());
    }
}

fn send_records(transport: &mut GossipTransport, member: HostId, records: Vec<Record>) {
    if let Some(peer) = transport.peers.get_mut(&member) {
        let of_labels = records.iter().filter(|record| record.key.kind == RecordKind::IDENTITIES);
        peer.labels.sent.extend(of_labels.map(|record| (record.key.shard, record.version)));
    }
    record_messages(records).iter().for_each(|message| transport.send(member, message));
}

/// Sends a member the record with the labels of an address, unless it was sent before.
pub(super) fn send_for_address(transport: &mut GossipTransport, store: &RecordStore, member: HostId, address: IpAddr) {
    let records = SHARDS
        .map_while(|shard| store.get(&RecordKey { shard, owner: transport.host(), kind: RecordKind::IDENTITIES }));
    let mut holding =
        records.filter(|record| IdentitiesBody::decode(&record.body).is_ok_and(|body| body.contains(address)));
    let Some(record) = holding.next().cloned() else { return };
    let sent = transport.peers.get(&member).map(|peer| peer.labels.sent.get(&record.key.shard).copied());
    if sent.is_some_and(|sent| sent != Some(record.version)) {
        send_records(transport, member, vec![record]);
    }
}

/// Asks a member for the labels of its containers, at most once a second.
pub(super) fn request(transport: &mut GossipTransport, member: HostId, now: Instant) {
    let Some(peer) = transport.peers.get_mut(&member) else { return };
    if peer.labels.asked.is_some_and(|asked| now.saturating_duration_since(asked) < REQUEST_GAP) {
        return;
    }
    peer.labels.asked = Some(now);
    let key = |shard| RecordKey { owner: member, kind: RecordKind::IDENTITIES, shard };
    let documents = [RecordKind::IDENTITIES, RecordKind::MORE_LABELS].map(|kind| document_key(member, kind));
    transport.send(member, &GossipMessage::Want(documents.into_iter().chain(SHARDS.map(key)).collect()));
}

fn label_inputs(store: &RecordStore, peer: &Peer) -> LabelInputs {
    let stamp = |record: &Record| {
        let mut signature = [0; 8];
        signature.copy_from_slice(&record.signature[..8]);
        (record.key.shard, record.version, signature)
    };
    let serial = match &peer.authority {
        MemberAuthority::Static => None,
        MemberAuthority::Certificate(certificate) => Some(certificate.certificate.serial),
    };
    let records = [RecordKind::IDENTITIES, RecordKind::MORE_LABELS].map(|kind| store.of_kind(peer.host, kind));
    (records.into_iter().flatten().map(stamp).collect(), serial)
}

/// The labels of a member's addresses, and the addresses that it does not own or may not label.
fn labels_of<'a>(
    store: &RecordStore,
    peer: &Peer,
    rib: &Rib,
    received: impl Iterator<Item = (IpAddr, &'a Arc<LabelSet>)>,
) -> (HostLabels, Vec<IpAddr>) {
    let owner = Some(PrefixOwner::Member(peer.host));

    let prefixes = store.host_body(peer.host).map(|body| body.prefixes).unwrap_or_default();
    let hosts: BTreeSet<IpAddr> = host_addresses(&prefixes).filter(|address| rib.owner(*address) == owner).collect();
    let mut refused = Vec::new();
    // An address that moves between chunks is briefly in both. The newer record wins.
    let mut found: BTreeMap<IpAddr, (u64, Arc<LabelSet>)> = BTreeMap::new();
    for record in store.of_kind(peer.host, RecordKind::IDENTITIES).filter(|record| !record.is_withdrawal()) {
        let Ok(body) = IdentitiesBody::decode(&record.body) else { continue };
        for (labels, addresses) in body.groups() {
            let labels = Arc::new(labels.clone());
            for address in addresses {
                if rib.owner(*address) != owner || hosts.contains(address) {
                    refused.push(*address);
                } else if found.get(address).is_none_or(|(version, _)| *version < record.version) {
                    found.insert(*address, (record.version, Arc::clone(&labels)));
                }
            }
        }
    }
    let received = received.filter(|(address, _)| rib.owner(*address) == owner);
    found.extend(received.map(|(address, labels)| (address, (0, Arc::clone(labels)))));
    // An address stays unknown until all its labels are here, or it could escape a rule that denies.
    let remainders = store.table::<MoreLabels>(peer.host);
    let whole = |(address, (_, labels)): (IpAddr, (u64, Arc<LabelSet>))| {
        if hosts.contains(&address) || !are_shortened(&labels) {
            return Some((address, labels));
        }
        Some((address, Arc::new(whole_labels(LabelSet::clone(&labels), &remainders)?)))
    };
    let of_host = match &peer.authority {
        MemberAuthority::Static => Arc::default(),
        MemberAuthority::Certificate(certificate) => Arc::new(certificate.certificate.labels.clone()),
    };
    found.extend(hosts.iter().map(|address| (*address, (0, Arc::clone(&of_host)))));
    // The clients of public addresses appear as `.3`, whose labels nobody publishes.
    for gateway in prefixes.iter().filter_map(|prefix| prefix.nth(3)).filter(|address| rib.owner(*address) == owner) {
        found.entry(gateway).or_default();
    }
    let addresses = found.into_iter().filter_map(whole).collect();
    (HostLabels { addresses }, refused)
}
