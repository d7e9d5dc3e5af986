//! Fetches and serves the chunks of documents ([`overlay_wire::gossip::document`]).
//!
//! A document holds data that is too large for records. Its *head*, in a signed record, is the root of a hash tree over its chunks.
//! A chunk is accepted only if the signed head leads to its hash, so any member may supply it. A document takes effect whole; until then
//! its previous version stays active. Chunks that two versions share are not fetched again.

mod tree;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::document::{ChunkHash, ChunkMessage, DocumentHead, FAN_OUT, ShardLimits};
use overlay_wire::gossip::{GossipMessage, RecordKey, RecordKind};

use self::tree::{ChunkMap, FetchProgress};
use super::limiter::{Bucket, Rate};
use super::peer::ANSWER_RATE;
use super::store::RecordStore;
use super::transport::GossipTransport;
use super::view::MemberState;

/// The most chunks of all members' documents together: 256 MiB of memory at worst.
const MAX_CHUNKS: usize = 131_072;
/// Bytes of chunks sent to all members together. A member that gets no answer asks another.
const SERVE_RATE: Rate = Rate { per_second: 2 << 20, burst: 4 << 20 };
/// The first and the longest wait for an answer.
const RETRY: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(4));

/// The documents of all members, this host included, by the key of their DOCUMENT record.
pub(super) struct DocumentStore {
    held: BTreeMap<RecordKey, StoredDocument>,
    /// The downloads of incomplete documents.
    fetches: BTreeMap<RecordKey, DocumentFetch>,
    serve_budget: Bucket,
}

struct StoredDocument {
    head: DocumentHead,
    chunks: ChunkMap,
}

struct DocumentFetch {
    /// When this host last had the whole document.
    since: Instant,
    /// Whether it fits into [`MAX_CHUNKS`]. Otherwise nothing is asked for.
    has_space: bool,
    asked: BTreeSet<ChunkHash>,
    source: Option<HostId>,
    /// Requests since the last chunk arrived.
    unanswered: u32,
    retry_at: Instant,
}

/// A document of which this host lacks chunks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MissingDocument {
    /// The member that published it.
    pub owner: HostId,
    /// The kind of records that it continues.
    pub kind: RecordKind,
    /// Since when it has been incomplete.
    pub since: Instant,
    /// Whether this host has room for it.
    pub has_room: bool,
}

/// The key of the record that names an owner's document of one kind.
pub(super) fn document_key(owner: HostId, kind: RecordKind) -> RecordKey {
    RecordKey { owner, kind: RecordKind::DOCUMENT, shard: kind.0 }
}

/// The body of the record that names these chunks; empty if there are none.
pub(super) fn head_of(first: usize, bodies: &[Vec<u8>]) -> Vec<u8> {
    if bodies.is_empty() { Vec::new() } else { tree::build(first, bodies).0.encode() }
}

impl DocumentStore {
    pub(super) fn new(now: Instant) -> Self {
        Self { held: BTreeMap::new(), fetches: BTreeMap::new(), serve_budget: Bucket::full(SERVE_RATE, now) }
    }

    /// Starts fetching the document that a stored DOCUMENT record names, reusing any of the `known` bodies that are its chunks. Returns
    /// whether the store's shards have changed.
    pub(super) fn handle_record(
        &mut self,
        transport: &mut GossipTransport,
        store: &mut RecordStore,
        key: RecordKey,
        known: &[Vec<u8>],
        now: Instant,
    ) -> bool {
        let kind = RecordKind(key.shard);
        let before = self.held.remove(&key);
        let since = self.fetches.remove(&key).map_or(now, |fetch| fetch.since);
        let Some(head) = store.get(&key).and_then(|record| DocumentHead::decode(&record.body, kind).ok()) else {
            return store.set_document(key, 0, Vec::new());
        };
        let mut chunks = before.map(|document| document.chunks).unwrap_or_default();
        chunks.extend(tree::build(0, known).1);
        self.held.insert(key, StoredDocument { head, chunks });
        let has_space = key.owner == transport.host() || self.has_space_for(key);
        let fetch =
            DocumentFetch { since, has_space, asked: BTreeSet::new(), source: None, unanswered: 0, retry_at: now };
        self.fetches.insert(key, fetch);
        self.advance(transport, store, key, now)
    }

    /// Handles a member's message. Returns the key of a document that is complete now.
    pub(super) fn handle_message(
        &mut self,
        transport: &mut GossipTransport,
        store: &mut RecordStore,
        host: HostId,
        message: ChunkMessage,
        now: Instant,
    ) -> Option<RecordKey> {
        match message {
            ChunkMessage::Request(key, hashes) => {
                self.answer(transport, host, key, &hashes, now);
                None
            }
            ChunkMessage::Piece(key, bytes) => {
                let (document, fetch) = (self.held.get_mut(&key)?, self.fetches.get_mut(&key)?);
                let hash = tree::hash(&bytes);
                fetch.asked.take(&hash)?;
                fetch.unanswered = 0;
                document.chunks.insert(hash, bytes);
                (fetch.asked.is_empty() && self.advance(transport, store, key, now)).then_some(key)
            }
        }
    }

    /// Asks another member for the chunks that have not arrived. Returns the documents that are complete now.
    pub(super) fn handle_timeout(
        &mut self,
        transport: &mut GossipTransport,
        store: &mut RecordStore,
        now: Instant,
    ) -> Vec<RecordKey> {
        let mut due: Vec<RecordKey> =
            self.fetches.iter().filter(|(_, fetch)| fetch.retry_at <= now).map(|(key, _)| *key).collect();
        due.retain(|key| {
            let has_space = self.fetches.get(key).is_some_and(|fetch| fetch.has_space) || self.has_space_for(*key);
            let Some(fetch) = self.fetches.get_mut(key) else { return false };
            fetch.has_space = has_space;
            // The owner and other members take turns.
            fetch.source = transport.random_reachable(1, key.owner).pop().filter(|_| fetch.source == Some(key.owner));
            self.advance(transport, store, *key, now)
        });
        due
    }

    /// When [`Self::handle_timeout`] is due.
    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.fetches.values().map(|fetch| fetch.retry_at).min()
    }

    /// Forgets the documents of a former member.
    pub(super) fn forget(&mut self, owner: HostId) {
        self.held.retain(|key, _| key.owner != owner);
        self.fetches.retain(|key, _| key.owner != owner);
    }

    /// The documents that are not complete.
    pub(super) fn missing(&self) -> impl Iterator<Item = MissingDocument> {
        self.fetches.iter().map(|(key, fetch)| MissingDocument {
            owner: key.owner,
            kind: RecordKind(key.shard),
            since: fetch.since,
            has_room: fetch.has_space,
        })
    }

    fn has_space_for(&self, key: RecordKey) -> bool {
        let counts = |other: &RecordKey| *other == key || self.fetches.get(other).is_none_or(|fetch| fetch.has_space);
        let chunks = self.held.iter().filter(|(other, _)| counts(other)).map(|(_, it)| usize::from(it.head.count));
        chunks.sum::<usize>() <= MAX_CHUNKS
    }

    /// Stores the document if it is complete, and asks for more chunks otherwise. Returns whether the store's shards have changed.
    fn advance(
        &mut self,
        transport: &mut GossipTransport,
        store: &mut RecordStore,
        key: RecordKey,
        now: Instant,
    ) -> bool {
        let (Some(document), Some(fetch)) = (self.held.get_mut(&key), self.fetches.get_mut(&key)) else { return false };
        let FetchProgress { needed, mut missing, bodies, has_index } = tree::walk(&document.head, &document.chunks);
        // Chunks of the previous version may be needed again, which only the index can tell.
        if has_index || document.chunks.len() > 2 * ShardLimits::of(RecordKind(key.shard)).map_or(0, |most| most.in_all)
        {
            document.chunks.retain(|hash, _| needed.contains(hash));
        }
        if !fetch.has_space {
            fetch.retry_at = now + RETRY.1;
            return false;
        }
        if missing.is_empty() {
            self.fetches.remove(&key);
            return store.set_document(key, document.head.first, bodies);
        }
        missing.truncate(FAN_OUT);
        fetch.asked = missing.iter().copied().collect();
        fetch.retry_at = now + (RETRY.0 * (1 << (fetch.unanswered / 2).min(8))).min(RETRY.1);
        fetch.unanswered = fetch.unanswered.saturating_add(1);
        let owner = transport.peers.get(&key.owner).filter(|peer| peer.state == MemberState::Up).map(|peer| peer.host);
        fetch.source = fetch.source.or(owner).or_else(|| transport.random_reachable(1, key.owner).pop());
        if let Some(source) = fetch.source {
            transport.send(source, &GossipMessage::Pieces(ChunkMessage::Request(key, missing)));
        }
        false
    }

    /// Sends the requested chunks as far as the budgets allow. A member must have answered a probe at its address, because a forged
    /// source address could otherwise direct them at a third party.
    fn answer(
        &mut self,
        transport: &mut GossipTransport,
        host: HostId,
        key: RecordKey,
        hashes: &[ChunkHash],
        now: Instant,
    ) {
        let Some(document) = self.held.get(&key) else { return };
        for chunk in hashes.iter().filter_map(|hash| document.chunks.get(hash)) {
            let Some(peer) = transport.peers.get_mut(&host).filter(|peer| peer.is_path_validated()) else { return };
            let cost = (chunk.len() + RecordKey::LEN + 64) as u64;
            if !self.serve_budget.has(SERVE_RATE, cost, now) || !peer.answer_budget.take(ANSWER_RATE, cost, now) {
                return;
            }
            self.serve_budget.take(SERVE_RATE, cost, now);
            transport.send(host, &GossipMessage::Pieces(ChunkMessage::Piece(key, chunk.clone())));
        }
    }
}
