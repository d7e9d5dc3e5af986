//! Publishes sharded data: in records as far as they have space, and in a document beyond that. Everything that does not reach all
//! members is noted here, so that the driver can report it.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_wire::HostId;
use overlay_wire::gossip::chunks::ChunkPlacement;
use overlay_wire::gossip::document::{ChunkMessage, ShardLimits};
use overlay_wire::gossip::{Record, RecordKey, RecordKind};

use crate::gossip::documents::{self, MissingDocument, document_key};
use crate::gossip::view::GossipEvent;
use crate::gossip::{Gossip, labels};

/// Data that has not reached the members from this host, or this host from them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GossipShortfalls {
    /// The number of this host's entries that no member gets, by kind.
    pub left_out: BTreeMap<RecordKind, usize>,
    /// The documents that have not arrived here.
    pub missing: Vec<MissingDocument>,
}

impl Gossip {
    /// Everything that does not fit, or has not arrived.
    #[must_use]
    pub fn shortfalls(&self) -> GossipShortfalls {
        let mut left_out: BTreeMap<RecordKind, usize> =
            self.shards.iter().filter(|(_, it)| it.left_out > 0).map(|(kind, it)| (*kind, it.left_out)).collect();
        for key in self.publisher.displaced(&self.store).filter(|key| ShardLimits::of(key.kind).is_none()) {
            *left_out.entry(key.kind).or_default() += 1;
        }
        GossipShortfalls { left_out, missing: self.documents.missing().collect() }
    }

    /// The decoded shards of one kind that this host has published; a withdrawn shard is empty.
    pub(super) fn own_shards<B: Default, E>(&self, kind: RecordKind, decode: impl Fn(&[u8]) -> Result<B, E>) -> Vec<B> {
        let bodies = self.shards.get(&kind).into_iter().flat_map(|placed| &placed.pieces);
        bodies.map(|body| decode(body).unwrap_or_default()).collect()
    }

    /// Publishes the shards of one kind, except empty ones that never existed. Returns the records that changed.
    pub(in crate::gossip) fn publish_shards(
        &mut self,
        kind: RecordKind,
        placed: ChunkPlacement<Vec<u8>>,
        now: Instant,
    ) -> Vec<Record> {
        let mut changed = Vec::new();
        for shard in 0..ShardLimits::of(kind).map_or(0, |most| most.in_records) {
            let key = RecordKey { shard: shard as u16, ..self.local.key(kind) };
            let body = placed.pieces.get(shard).cloned().unwrap_or_default();
            changed.extend(self.publish_unless_unused(key, body, now));
        }
        self.shards.insert(kind, placed);
        changed.extend(self.publish_document(kind, now));
        self.move_displaced_to_documents(now);
        changed
    }

    /// Like [`Self::publish_shards`], and sends the changes to a few members at once.
    pub(super) fn push_shards(
        &mut self,
        kind: RecordKind,
        placed: ChunkPlacement<Vec<u8>>,
        now: Instant,
    ) -> Vec<Record> {
        let changed = self.publish_shards(kind, placed, now);
        labels::send_at_once(&mut self.transport, &changed);
        changed
    }

    /// Moves shards into documents when the store has dropped their records, because this host has too many.
    pub(super) fn move_displaced_to_documents(&mut self, now: Instant) {
        let mut kinds: Vec<RecordKind> = self.publisher.displaced(&self.store).map(|key| key.kind).collect();
        kinds.dedup();
        for kind in kinds {
            self.publish_document(kind, now);
        }
    }

    /// Starts fetching the document of a newly stored DOCUMENT record.
    pub(super) fn note_document(&mut self, key: RecordKey, now: Instant) {
        if self.documents.handle_record(&mut self.transport, &mut self.store, key, &[], now) {
            self.document_changed(key);
        }
    }

    pub(super) fn handle_chunk_message(&mut self, host: HostId, message: ChunkMessage, now: Instant) {
        if let Some(key) = self.documents.handle_message(&mut self.transport, &mut self.store, host, message, now) {
            self.document_changed(key);
        }
    }

    pub(super) fn retry_documents(&mut self, now: Instant) {
        for key in self.documents.handle_timeout(&mut self.transport, &mut self.store, now) {
            self.document_changed(key);
        }
    }

    /// Publishes a document with all shards from the first that has no record in the store.
    fn publish_document(&mut self, kind: RecordKind, now: Instant) -> Option<Record> {
        let bodies = &self.shards.get(&kind)?.pieces;
        let is_in_record = |(shard, body): &(u16, &Vec<u8>)| {
            body.is_empty() || self.store.get(&RecordKey { shard: *shard, ..self.local.key(kind) }).is_some()
        };
        let first = (0..).zip(bodies).take_while(is_in_record).count();
        let end = bodies.iter().rposition(|body| !body.is_empty()).map_or(0, |last| last + 1);
        let chunks = bodies.get(first..end).unwrap_or_default().to_vec();
        let key = document_key(self.local.host, kind);
        let record = self.publish_unless_unused(key, documents::head_of(first, &chunks), now)?;
        if self.documents.handle_record(&mut self.transport, &mut self.store, key, &chunks, now) {
            self.document_changed(key);
        }
        Some(record)
    }

    /// Publishes a body, unless it would withdraw a record that never existed. Returns the record if it has changed.
    fn publish_unless_unused(&mut self, key: RecordKey, body: Vec<u8>, now: Instant) -> Option<Record> {
        let held = self.store.get(&key).map(|held| held.version);
        if !body.is_empty() || held.is_some() {
            self.publish(key, body, now);
        }
        self.store.get(&key).filter(|record| Some(record.version) != held).cloned()
    }

    /// Reports a document's new content as a change to the records that it continues.
    pub(super) fn document_changed(&mut self, key: RecordKey) {
        let kind = RecordKind(key.shard);
        self.tables.record_changed(kind);
        self.transport.outbox.emit(GossipEvent::RecordChanged { key: RecordKey { kind, shard: 0, ..key } });
    }
}
