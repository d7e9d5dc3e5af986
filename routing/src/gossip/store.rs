//! The record store: the newest version of every key, and the digest that tells two stores apart.
//!
//! Merging is commutative, associative and idempotent: for each key the greater (version, hash) wins, and an owner with
//! too many records keeps its lowest keys. Nothing else affects the result, least of all the order of arrival.

use std::collections::BTreeMap;
use std::ops::Bound;

use blake2::{Blake2s256, Digest};
use overlay_wire::HostId;
use overlay_wire::codec::Reader;
use overlay_wire::gossip::edge::PublishedTable;
use overlay_wire::gossip::message::{DIGEST_BUCKETS, VersionEntry};
use overlay_wire::gossip::{HostBody, Record, RecordKey, RecordKind};
use overlay_wire::membership::SignedCertificate;
use overlay_wire::membership::certificate::decode_certificate_body;

/// The maximum number of records per owner, which is 290 KiB at most. An owner moves evicted shards into a document.
pub(super) const MAX_RECORDS_PER_OWNER: usize = 256;

/// The most records kept of one authority: more than 10,000 revoked hosts of a few issuers.
pub(super) const MAX_RECORDS_PER_AUTHORITY: usize = 512;

/// The outcome of merging a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MergeOutcome {
    /// It is new or newer.
    Stored,
    /// It is there already, or is older, or its owner has too many.
    Ignored,
    /// Another record of the same version exists; the flag tells whether the new one replaced it.
    Equivocation { stored: bool },
}

/// How a record compares with what the store holds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RecordFreshness {
    Newer,
    Same,
    Older,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Stored {
    record: Record,
    hash: [u8; 32],
}

/// The records, ordered by key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct RecordStore {
    records: BTreeMap<RecordKey, Stored>,
    buckets: Box<[u64; DIGEST_BUCKETS]>,
    /// The keys in each bucket, with version and short hash. Members can ask for a single bucket with a small request.
    entries: Vec<BTreeMap<RecordKey, (u64, u64)>>,
    /// The shards in complete documents. They have the version and signature of their DOCUMENT record, and are never sent as records.
    documents: BTreeMap<(HostId, RecordKind), Vec<Record>>,
}

impl Default for RecordStore {
    fn default() -> Self {
        Self {
            records: BTreeMap::new(),
            buckets: Box::new([0; DIGEST_BUCKETS]),
            entries: vec![BTreeMap::new(); DIGEST_BUCKETS],
            documents: BTreeMap::new(),
        }
    }
}

impl RecordStore {
    /// Compares before any signature is checked.
    pub(super) fn freshness(&self, record: &Record) -> RecordFreshness {
        let Some(held) = self.records.get(&record.key) else { return RecordFreshness::Newer };
        match (record.version, record_hash(record)).cmp(&(held.record.version, held.hash)) {
            std::cmp::Ordering::Greater => RecordFreshness::Newer,
            std::cmp::Ordering::Equal => RecordFreshness::Same,
            // An equal version with a lesser hash is still worth an alarm.
            std::cmp::Ordering::Less if record.version == held.record.version => RecordFreshness::Newer,
            std::cmp::Ordering::Less => RecordFreshness::Older,
        }
    }

    /// Merges a record whose signature was verified.
    pub(super) fn merge(&mut self, record: Record) -> MergeOutcome {
        let key = record.key;
        let hash = record_hash(&record);
        let mut alarm = false;
        if let Some(held) = self.records.get(&key) {
            alarm = held.record.version == record.version && held.record.body != record.body;
            if (record.version, hash) <= (held.record.version, held.hash) {
                return if alarm { MergeOutcome::Equivocation { stored: false } } else { MergeOutcome::Ignored };
            }
        }
        self.remove(&key);
        let bucket = self.toggle(&key, record.version, &hash);
        self.entries[bucket].insert(key, (record.version, short_hash(&hash)));
        self.records.insert(key, Stored { record, hash });
        let most = if key.kind == RecordKind::AUTHORITY { MAX_RECORDS_PER_AUTHORITY } else { MAX_RECORDS_PER_OWNER };
        let greatest = match self.of_owner(key.owner).count() {
            count if count > most => self.of_owner(key.owner).last().map(|record| record.key),
            _ => None,
        };
        if let Some(greatest) = greatest {
            self.remove(&greatest);
            if greatest == key {
                return MergeOutcome::Ignored;
            }
        }
        if alarm { MergeOutcome::Equivocation { stored: true } } else { MergeOutcome::Stored }
    }

    pub(super) fn get(&self, key: &RecordKey) -> Option<&Record> {
        self.records.get(key).map(|stored| &stored.record)
    }

    /// The decoded HOST record of a host.
    pub(super) fn host_body(&self, owner: HostId) -> Option<HostBody> {
        HostBody::decode(&self.get(&RecordKey { owner, kind: RecordKind::HOST, shard: 0 })?.body).ok()
    }

    /// The certificate in a member's own record.
    pub(super) fn shown_certificate(&self, owner: HostId) -> Option<SignedCertificate> {
        let record = self.get(&RecordKey { owner, kind: RecordKind::CERTIFICATE, shard: 0 })?;
        decode_certificate_body(&record.body).ok()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Record> {
        self.records.values().map(|stored| &stored.record)
    }

    pub(super) fn of_owner(&self, owner: HostId) -> impl Iterator<Item = &Record> {
        let first = RecordKey { owner, kind: RecordKind(0), shard: 0 };
        let last = RecordKey { owner, kind: RecordKind(u16::MAX), shard: u16::MAX };
        self.records.range(first..=last).map(|(_, stored)| &stored.record)
    }

    /// The records of one kind of an owner, and then the shards in its document of that kind.
    pub(super) fn of_kind(&self, owner: HostId, kind: RecordKind) -> impl Iterator<Item = &Record> {
        let key = |shard| RecordKey { owner, kind, shard };
        let document = self.documents.get(&(owner, kind)).map_or(&[][..], Vec::as_slice);
        let end = document.first().map_or(Bound::Included(key(u16::MAX)), |first| Bound::Excluded(first.key));
        self.records.range((Bound::Included(key(0)), end)).map(|(_, stored)| &stored.record).chain(document)
    }

    /// The shards of each complete document.
    pub(super) fn documents(&self) -> impl Iterator<Item = &[Record]> {
        self.documents.values().map(Vec::as_slice)
    }

    /// Replaces the shards of the document that the stored record `key` names. Returns whether there are or were any.
    pub(super) fn set_document(&mut self, key: RecordKey, first: u16, bodies: Vec<Vec<u8>>) -> bool {
        let kind = RecordKind(key.shard);
        let had_any = self.documents.remove(&(key.owner, kind)).is_some();
        let Some(&Record { version, signature, .. }) = self.get(&key).filter(|_| !bodies.is_empty()) else {
            return had_any;
        };
        let shard = |(body, shard)| Record { key: RecordKey { kind, shard, ..key }, version, body, signature };
        self.documents.insert((key.owner, kind), bodies.into_iter().zip(first..).map(shard).collect());
        true
    }

    /// A table as a member has published it. Nothing in it has been checked against the member's rights.
    pub(super) fn table<T: PublishedTable>(&self, member: HostId) -> BTreeMap<T::Key, T::Value> {
        let mut records: Vec<_> = self.of_kind(member, T::KIND).collect();
        records.sort_by_key(|record| record.version);
        records.into_iter().flat_map(|record| T::decode(&record.body).unwrap_or_default()).collect()
    }

    /// Forgets an owner that is no longer a member.
    pub(super) fn remove_owner(&mut self, owner: HostId) {
        self.documents.retain(|(other, _), _| *other != owner);
        let keys: Vec<RecordKey> = self.of_owner(owner).map(|record| record.key).collect();
        keys.iter().for_each(|key| self.remove(key));
    }

    pub(super) fn digest(&self) -> &[u64; DIGEST_BUCKETS] {
        &self.buckets
    }

    /// The version entries of one bucket between two keys.
    pub(super) fn entries(
        &self,
        bucket: u8,
        after: Option<RecordKey>,
        through: Option<RecordKey>,
    ) -> Vec<VersionEntry> {
        let low = after.map_or(Bound::Unbounded, Bound::Excluded);
        let high = through.map_or(Bound::Unbounded, Bound::Included);
        if matches!((after, through), (Some(a), Some(t)) if a >= t) {
            return Vec::new();
        }
        let Some(entries) = self.entries.get(usize::from(bucket)) else { return Vec::new() };
        let entry = |(key, (version, hash)): (&RecordKey, &(u64, u64))| VersionEntry {
            key: *key,
            version: *version,
            hash: *hash,
        };
        entries.range((low, high)).map(entry).collect()
    }

    pub(super) fn remove(&mut self, key: &RecordKey) {
        if let Some(held) = self.records.remove(key) {
            let bucket = self.toggle(key, held.record.version, &held.hash);
            self.entries[bucket].remove(key);
        }
    }

    /// Adds an entry to its bucket's hash or removes it, since XOR is its own inverse. Returns the bucket.
    fn toggle(&mut self, key: &RecordKey, version: u64, hash: &[u8; 32]) -> usize {
        let mut bytes = Vec::with_capacity(RecordKey::LEN + 40);
        key.encode(&mut bytes);
        bytes.extend_from_slice(&version.to_be_bytes());
        bytes.extend_from_slice(hash);
        let entry: [u8; 32] = Blake2s256::digest(&bytes).into();
        let bucket = usize::from(bucket_of(key));
        self.buckets[bucket] ^= short_hash(&entry);
        bucket
    }
}

/// Encodes records one after another.
pub(super) fn encode_records<'a>(records: impl IntoIterator<Item = &'a Record>) -> Vec<u8> {
    let mut bytes = Vec::new();
    records.into_iter().for_each(|record| record.encode(&mut bytes));
    bytes
}

/// Reads such a sequence, up to the first record that does not decode.
pub(super) fn decode_records(bytes: &[u8]) -> Vec<Record> {
    let mut reader = Reader::new(bytes);
    std::iter::from_fn(|| Record::decode(&mut reader).ok()).collect()
}

/// The hash that distinguishes records with the same version: BLAKE2s-256 over the encoded record.
pub(super) fn record_hash(record: &Record) -> [u8; 32] {
    let mut bytes = Vec::with_capacity(record.encoded_len());
    record.encode(&mut bytes);
    Blake2s256::digest(&bytes).into()
}

/// The first eight bytes of a hash, as version lists carry them.
pub(super) fn short_hash(hash: &[u8; 32]) -> u64 {
    let mut short = [0; 8];
    short.copy_from_slice(&hash[..8]);
    u64::from_be_bytes(short)
}

/// The digest bucket of a key.
pub(super) fn bucket_of(key: &RecordKey) -> u8 {
    let mut bytes = Vec::with_capacity(RecordKey::LEN);
    key.encode(&mut bytes);
    Blake2s256::digest(&bytes)[0] % DIGEST_BUCKETS as u8
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn record() -> impl Strategy<Value = Record> {
        (0u8..3, 0u16..3, 0u16..40, 1u64..4, 0u8..3).prop_map(|(owner, kind, shard, version, body)| Record {
            key: RecordKey { owner: HostId([owner; 16]), kind: RecordKind(kind), shard },
            version,
            body: vec![body; usize::from(body)],
            signature: [0; 64],
        })
    }

    fn store(records: &[Record]) -> RecordStore {
        let mut store = RecordStore::default();
        records.iter().for_each(|record| {
            store.merge(record.clone());
        });
        store
    }

    proptest! {
        #[test]
        fn merge_is_order_free_and_idempotent(
            records in proptest::collection::vec(record(), 0..200),
            seed in any::<u64>(),
        ) {
            let mut shuffled = records.clone();
            let mut state = seed | 1;
            for at in (1..shuffled.len()).rev() {
                state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                shuffled.swap(at, (state >> 33) as usize % (at + 1));
            }
            let doubled: Vec<Record> = records.iter().chain(&shuffled).cloned().collect();
            prop_assert_eq!(store(&records), store(&shuffled));
            prop_assert_eq!(store(&records), store(&doubled));
        }

        #[test]
        fn merge_is_associative(
            a in proptest::collection::vec(record(), 0..60),
            b in proptest::collection::vec(record(), 0..60),
            c in proptest::collection::vec(record(), 0..60),
        ) {
            let join = |x: &RecordStore, y: &RecordStore| store(&x.iter().chain(y.iter()).cloned().collect::<Vec<_>>());
            let (a, b, c) = (store(&a), store(&b), store(&c));
            prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        }

        #[test]
        fn equal_digests_mean_equal_stores(
            a in proptest::collection::vec(record(), 0..40),
            b in proptest::collection::vec(record(), 0..40),
        ) {
            let (a, b) = (store(&a), store(&b));
            prop_assert_eq!(a.digest() == b.digest(), a == b);
        }
    }

    #[test]
    fn entries_of_a_bucket_are_those_of_its_records() {
        let record = |owner, shard, version| Record {
            key: RecordKey { owner: HostId([owner; 16]), kind: RecordKind(9), shard },
            version,
            body: vec![1],
            signature: [0; 64],
        };
        let mut store = store(&(0..1000).map(|at| record(at as u8 % 5, at / 5, u64::from(at) + 1)).collect::<Vec<_>>());
        store.merge(record(1, 7, 5000));
        store.remove_owner(HostId([2; 16]));
        (0..=100).for_each(|shard| store.remove(&record(3, shard, 0).key));
        let of_records = |bucket: u8| -> Vec<VersionEntry> {
            let of_bucket = store.records.iter().filter(|(key, _)| bucket_of(key) == bucket);
            let entry = |(key, held): (&RecordKey, &Stored)| VersionEntry {
                key: *key,
                version: held.record.version,
                hash: short_hash(&held.hash),
            };
            of_bucket.map(entry).collect()
        };
        let mut found = 0;
        for bucket in 0..=u8::MAX {
            let entries = store.entries(bucket, None, None);
            assert_eq!(entries, of_records(bucket));
            found += entries.len();
        }
        assert_eq!(found, store.iter().count());
    }

    #[test]
    fn too_many_records_of_one_owner_keep_the_lowest_keys() {
        let record = |shard| Record {
            key: RecordKey { owner: HostId([1; 16]), kind: RecordKind(9), shard },
            version: 1,
            body: vec![1],
            signature: [0; 64],
        };
        let store = store(&(0..500).rev().map(record).collect::<Vec<_>>());
        let shards: Vec<u16> = store.iter().map(|record| record.key.shard).collect();
        assert_eq!(shards, (0..MAX_RECORDS_PER_OWNER as u16).collect::<Vec<_>>());
    }
}
