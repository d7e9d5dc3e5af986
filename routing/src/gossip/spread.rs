//! Dissemination: pushing new records, and the digest exchange that finds what a push missed.
//!
//! A *digest* summarises the store by buckets of keys. For a bucket that differs, hosts compare version lists, and then request records
//! with a *want*.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::message::{DIGEST_BUCKETS, MAX_REQUESTED_KEYS, MAX_VERSION_ENTRIES, VersionEntry};
use overlay_wire::gossip::{GossipMessage, Record, RecordKey, RecordKind};
use overlay_wire::membership::authority::KEYS_SHARD;
use rand_core::Rng as _;

use super::TICK;
use super::limiter::{Bucket, Rate};
use super::peer::{ANSWER_RATE, DIGEST_RATE};
use super::store::{RecordStore, bucket_of};
use super::transport::{GossipTransport, record_messages};
use super::trust::TrustState;

/// Pause between two pushes.
pub(super) const PUSH_GAP: Duration = Duration::from_millis(200);
/// The rate limit on digests sent to members that come up. The regular digest, sent every second, catches the rest.
const GREETING_RATE: Rate = Rate { per_second: 8, burst: 32 };
/// Digests answered. One answer can take 40 KiB, and in a cluster that starts as a whole every digest differs.
const EXCHANGE_RATE: Rate = Rate { per_second: 4, burst: 16 };
/// Members a push goes to.
const FANOUT: usize = 3;
/// Datagrams of one push to one member.
const MAX_PUSH_DATAGRAMS: usize = 8;
/// An upper bound on how many records fit in the datagrams of one push.
const MAX_PUSH_RECORDS: usize = 128;
/// Buckets compared in one exchange.
const MAX_BUCKETS_PER_EXCHANGE: usize = 16;
/// How many requested keys are kept for a member whose address is not validated yet.
const MAX_WAITING_WANTS: usize = 8 * MAX_REQUESTED_KEYS;
/// Records sent in answer to one version list.
const MAX_OFFERED: usize = 32;

/// Pushes new records and limits the rate of digest exchanges.
pub(super) struct RecordSpreader {
    /// How many more times each record is pushed.
    pushes: BTreeMap<RecordKey, u32>,
    next_push: Option<Instant>,
    /// Limits the digests sent to members that come up.
    greeting_budget: Bucket,
    /// Limits the digests that are answered.
    exchange_budget: Bucket,
}

/// A member's versions of the keys in one range of a bucket.
pub(super) struct VersionList {
    pub(super) bucket: u8,
    pub(super) after: Option<RecordKey>,
    pub(super) through: Option<RecordKey>,
    pub(super) entries: Vec<VersionEntry>,
}

impl RecordSpreader {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            pushes: BTreeMap::new(),
            next_push: None,
            greeting_budget: Bucket::full(GREETING_RATE, now),
            exchange_budget: Bucket::full(EXCHANGE_RATE, now),
        }
    }

    /// When [`Self::push_tick`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next_push
    }

    /// Queues a record for pushing.
    pub(super) fn queue(&mut self, key: RecordKey, peer_count: usize, now: Instant) {
        // 4 * ceil(log10(N + 1)) transmissions, as memberlist's retransmission count.
        let members = peer_count + 1;
        let mut digits = 1;
        while 10usize.pow(digits) < members + 1 {
            digits += 1;
        }
        self.pushes.insert(key, 4 * digits);
        if self.next_push.is_none_or(|at| at > now) {
            self.next_push = Some(now);
        }
    }

    /// Drops all queued pushes.
    pub(super) fn clear(&mut self) {
        self.pushes.clear();
        self.next_push = None;
    }

    /// Drops the pushes of other hosts' records.
    pub(super) fn retain_own_pushes(&mut self, own: HostId) {
        self.pushes.retain(|key, _| key.owner == own);
    }

    #[cfg(test)]
    pub(super) fn pushes(&mut self) -> &mut BTreeMap<RecordKey, u32> {
        &mut self.pushes
    }

    /// Sends queued records to a few members.
    pub(super) fn push_tick(&mut self, transport: &mut GossipTransport, store: &RecordStore, now: Instant) {
        self.next_push = None;
        let targets = transport.random_reachable(FANOUT, transport.host());
        if targets.is_empty() {
            self.next_push = Some(now + TICK);
            return;
        }
        // Urgent records first, then the newest: in a burst, those pushed least often wait the least.
        let mut queued: Vec<(u32, RecordKey)> = self.pushes.iter().map(|(key, left)| (*left, *key)).collect();
        queued.sort_by_key(|(left, key)| (send_priority(*key), Reverse(*left), *key));
        // Owners take turns: one that publishes all the time would otherwise always have the newest.
        let mut positions: BTreeMap<HostId, usize> = BTreeMap::new();
        queued.sort_by_cached_key(|(_, key)| {
            let position = positions.entry(key.owner).or_default();
            *position += 1;
            (send_priority(*key), *position)
        });
        queued.truncate(MAX_PUSH_RECORDS);
        let queued: Vec<Record> = queued.iter().filter_map(|(_, key)| store.get(key)).cloned().collect();
        let mut messages = record_messages(queued);
        messages.truncate(MAX_PUSH_DATAGRAMS);
        for message in &messages {
            targets.iter().for_each(|target| transport.send(*target, message));
            if let GossipMessage::Records(records) = message {
                for record in records {
                    let left = self.pushes.get(&record.key).copied().unwrap_or(0);
                    if left <= 1 {
                        self.pushes.remove(&record.key);
                    } else {
                        self.pushes.insert(record.key, left - 1);
                    }
                }
            }
        }

        self.pushes.retain(|key, _| store.get(key).is_some());
        if !self.pushes.is_empty() {
            self.next_push = Some(now + PUSH_GAP);
        }
    }

    /// Called when a record arrives that we already have. Others are pushing it too, so it needs fewer pushes from
    /// here.
    pub(super) fn pushed_by_others(&mut self, key: &RecordKey) {
        if let Some(left) = self.pushes.get_mut(key) {
            *left -= 1;
            if *left == 0 {
                self.pushes.remove(key);
            }
        }
    }

    /// Sends the digest to a member that came up, if the rate limit allows.
    pub(super) fn greet(&mut self, transport: &mut GossipTransport, store: &RecordStore, host: HostId, now: Instant) {
        if self.greeting_budget.take(GREETING_RATE, 1, now) {
            send_digest(transport, store, host);
        }
    }

    /// Answers a digest that differs from ours with the version lists of the buckets that differ.
    pub(super) fn handle_digest(
        &mut self,
        transport: &mut GossipTransport,
        store: &RecordStore,
        host: HostId,
        theirs: &[u64; DIGEST_BUCKETS],
        now: Instant,
    ) {
        let ours = *store.digest();
        let Some(peer) = transport.peers.get_mut(&host) else { return };
        if !peer.digest_budget.take(DIGEST_RATE, 1, now) || !self.exchange_budget.take(EXCHANGE_RATE, 1, now) {
            return;
        }
        let start = transport.rng.next_u64() as usize % DIGEST_BUCKETS;
        let differing = (0..DIGEST_BUCKETS)
            .map(|step| (start + step) % DIGEST_BUCKETS)
            .filter(|bucket| ours[*bucket] != theirs[*bucket])
            .take(MAX_BUCKETS_PER_EXCHANGE);
        for bucket in differing {
            let bucket = bucket as u8;
            let entries = store.entries(bucket, None, None);
            let mut after = None;
            let chunks = entries.len().div_ceil(MAX_VERSION_ENTRIES).max(1);
            for chunk in 0..chunks {
                let from = chunk * MAX_VERSION_ENTRIES;
                let part = entries[from..entries.len().min(from + MAX_VERSION_ENTRIES)].to_vec();
                let last = part.last().map(|entry| entry.key);
                let through = if chunk + 1 == chunks { None } else { last };
                transport.send(host, &GossipMessage::Versions { bucket, after, through, entries: part });
                after = last;
            }
        }
    }
}

/// Sends the digest to one member.
pub(super) fn digest_tick(transport: &mut GossipTransport, store: &RecordStore) {
    let targets = transport.random_reachable(1, transport.host());
    targets.into_iter().for_each(|target| send_digest(transport, store, target));
}

/// Starts a comparison of records with a member.
fn send_digest(transport: &mut GossipTransport, store: &RecordStore, host: HostId) {
    let digest = GossipMessage::Digest(Box::new(*store.digest()));
    transport.send(host, &digest);
}

/// Compares a version list: sends what is newer here, asks for what is newer there.
pub(super) fn handle_versions(
    transport: &mut GossipTransport,
    store: &RecordStore,
    trust: &TrustState,
    host: HostId,
    list: &VersionList,
    now: Instant,
) {
    let (bucket, theirs) = (list.bucket, &list.entries);
    let ours = store.entries(bucket, list.after, list.through);
    let stamp = |entry: &VersionEntry| (entry.version, entry.hash);
    let find = |list: &[VersionEntry], key: &RecordKey| {
        list.binary_search_by_key(key, |entry| entry.key).ok().map(|at| stamp(&list[at]))
    };
    let newer_here: Vec<VersionEntry> =
        ours.iter().filter(|entry| find(theirs, &entry.key).is_none_or(|s| s < stamp(entry))).copied().collect();
    let requested: Vec<RecordKey> = theirs
        .iter()
        .filter(|entry| bucket_of(&entry.key) == bucket && trust.should_request(&transport.peers, &entry.key))
        .filter(|entry| find(&ours, &entry.key).is_none_or(|s| s < stamp(entry)))
        .map(|entry| entry.key)
        .take(MAX_REQUESTED_KEYS)
        .collect();
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    let offered = newer_here.into_iter().filter(|entry| peer.offers.may_offer(entry, now)).take(MAX_OFFERED);
    let offered: Vec<RecordKey> = offered.map(|entry| entry.key).collect();
    // The newest version of a key's statement may hide an earlier one, which the member needs to trust or retire a successor.
    let is_statement = |entry: &&VersionEntry| entry.key.kind == RecordKind::AUTHORITY && entry.key.shard == KEYS_SHARD;
    if peer.is_path_validated()
        && ours.iter().filter(is_statement).any(|entry| find(theirs, &entry.key) != Some(stamp(entry)))
    {
        let mut statements: Vec<Record> = trust.statements().cloned().collect();
        statements.retain(|record| peer.answer_budget.take(ANSWER_RATE, record.encoded_len() as u64, now));
        record_messages(statements).iter().for_each(|message| transport.send(host, message));
    }
    if !offered.is_empty() {
        handle_want(transport, store, host, &offered, now);
    }
    if !requested.is_empty() {
        transport.send(host, &GossipMessage::Want(requested));
    }
}

/// Sends the records that a member requests or lacks. A member that has not answered a probe at its current address has
/// to wait, because a forged source address could otherwise direct sixty kilobytes at a third party.
pub(super) fn handle_want(
    transport: &mut GossipTransport,
    store: &RecordStore,
    host: HostId,
    keys: &[RecordKey],
    now: Instant,
) {
    let Some(peer) = transport.peers.get_mut(&host) else { return };
    if !peer.is_path_validated() {
        let is_first = peer.requested.is_empty();
        peer.requested.extend_from_slice(keys);
        peer.requested.truncate(MAX_WAITING_WANTS);
        if is_first {
            // A probe already in flight may have been sent before the member could read it.
            transport.start_probe(host, now);
        }
        return;
    }
    let mut records: Vec<Record> = keys.iter().filter_map(|key| store.get(key)).cloned().collect();
    records.sort_by_key(|record| send_priority(record.key));
    // One request datagram can ask for fifty records. Any that exceed the budget show up as missing in the next digest.
    let is_paid = |record: &Record| peer.answer_budget.take(ANSWER_RATE, record.encoded_len() as u64, now);
    let paid = records.iter().map(is_paid).take_while(|is_paid| *is_paid).count();
    transport.outbox.counters.rate_limited += u64::from(paid < records.len());
    records.truncate(paid);
    record_messages(records).iter().for_each(|message| transport.send(host, message));
}

/// Sends the records that a member requested before its address was validated.
pub(super) fn answer_wants(transport: &mut GossipTransport, store: &RecordStore, host: HostId, now: Instant) {
    let Some(peer) = transport.peers.get_mut(&host).filter(|peer| peer.is_path_validated()) else { return };
    let requested = std::mem::take(&mut peer.requested);
    handle_want(transport, store, host, &requested, now);
}

/// The sending priority: records that remove members, then records that add them, then everything else.
pub(super) fn send_priority(key: RecordKey) -> u8 {
    match key.kind {
        RecordKind::AUTHORITY => 0,
        RecordKind::CERTIFICATE => 1,
        _ => 2,
    }
}
