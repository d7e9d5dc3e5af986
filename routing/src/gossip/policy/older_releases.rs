//! The POLICY records, in which releases without the store of definitions exchange the cluster's policy.
//!
//! For them, the greatest (revision, hash) whose chunks have all arrived wins, whichever host with the right has published it.
//!
//! A text that is too long for the records travels in a document. The records then hold a notice with its hash, under the same revision.
//! Releases without documents refuse the notice as a policy of a newer format, keep their rules, and say so.

use blake2::{Blake2s256, Digest};
use overlay_wire::HostId;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::record::MAX_BODY_BYTES;
use overlay_wire::gossip::{RecordKey, RecordKind};
use overlay_wire::membership::document::MAX_DOCUMENT_BYTES;
use overlay_wire::membership::policy::MAX_POLICY_SHARDS;
use overlay_wire::membership::{MAX_POLICY_BYTES, PolicyShard, PolicyStatus};

use crate::gossip::store::RecordStore;
use crate::policy::stored::{hex, policy_hash};
use crate::policy::{ClusterPolicy, NOTICE_PREFIX};

/// Splits a policy into record bodies.
pub(in crate::gossip) fn record_bodies(revision: u64, text: &str) -> Result<Vec<Vec<u8>>, BodyError> {
    if text.len() > MAX_DOCUMENT_BYTES {
        return Err(BodyError::TooLarge { bytes: text.len(), max: MAX_DOCUMENT_BYTES });
    }

    let notice = notice(&policy_hash(text));
    let chunks = split_into_chunks(text);
    let in_records = if chunks.is_empty() { text } else { &notice };
    let shards = PolicyShard::cut(revision, policy_hash(in_records), in_records.as_bytes())?;

    let mut record_bodies: Vec<Vec<u8>> = shards.iter().map(PolicyShard::encode).collect();
    if !chunks.is_empty() {
        record_bodies.resize(MAX_POLICY_SHARDS, Vec::new());
        record_bodies.extend(chunks);
    }
    Ok(record_bodies)
}

/// Maps the status that an older release reports for a notice to the policy that the notice names.
pub(super) fn normalise_status(status: PolicyStatus, policy: &ClusterPolicy) -> PolicyStatus {
    if status.hash == policy.hash || status.hash != policy_hash(&notice(&policy.hash)) {
        return status;
    }

    let reason = format!("its release accepts no policy larger than {MAX_POLICY_BYTES} bytes: upgrade it");
    PolicyStatus { hash: policy.hash, reason, ..status }
}

/// Whether an owner's first record belongs to this policy.
pub(in crate::gossip) fn is_published_by(store: &RecordStore, owner: HostId, policy: &ClusterPolicy) -> bool {
    let Some(first) = chunk(store, owner, 0) else { return false };
    first.revision == policy.revision && (first.hash == policy.hash || first.piece == notice(&policy.hash).as_bytes())
}

/// Whether an owner's records may hold a policy that outranks this one.
pub(in crate::gossip) fn may_outrank(store: &RecordStore, owner: HostId, policy: &ClusterPolicy) -> bool {
    chunk(store, owner, 0).is_some_and(|first| first.revision >= policy.revision)
        && !is_published_by(store, owner, policy)
}

fn chunk(store: &RecordStore, owner: HostId, shard: u16) -> Option<PolicyShard> {
    let record = store.get(&RecordKey { owner, kind: RecordKind::POLICY, shard })?;
    PolicyShard::decode(&record.body, shard).ok()
}

/// The whole text an owner published, if every chunk of it is here.
pub(in crate::gossip) fn complete_policy(store: &RecordStore, owner: HostId) -> Option<ClusterPolicy> {
    let first = chunk(store, owner, 0)?;
    let mut bytes = Vec::new();
    for shard in 0..u16::from(first.count) {
        let part = chunk(store, owner, shard)?;
        if (part.revision, part.hash, part.count) != (first.revision, first.hash, first.count) {
            return None;
        }
        bytes.extend_from_slice(&part.piece);
    }
    let text = String::from_utf8(bytes).ok()?;
    let is_whole = policy_hash(&text) == first.hash;
    let policy =
        is_whole.then_some(ClusterPolicy { revision: first.revision, hash: first.hash, author: owner, text })?;
    if !policy.is_notice() {
        return Some(policy);
    }
    let chunks = store.of_kind(owner, RecordKind::POLICY).filter(|it| usize::from(it.key.shard) >= MAX_POLICY_SHARDS);
    let text = String::from_utf8(chunks.flat_map(|record| &record.body).copied().collect()).ok()?;
    let hash = policy_hash(&text);
    (text.len() <= MAX_DOCUMENT_BYTES && notice(&hash) == policy.text).then_some(ClusterPolicy { hash, text, ..policy })
}

/// The placeholder text in the records of a policy that travels in a document.
fn notice(hash: &[u8; 32]) -> String {
    format!("{NOTICE_PREFIX}{}\n\n", hex(hash))
}

/// Cuts a text that is too long for the records into chunks of 512 to 1,024 bytes; a shorter text gives none. The content of a line
/// decides whether a chunk ends after it, so that texts with the same lines have the same chunks wherever those lines stand.
pub(super) fn split_into_chunks(text: &str) -> Vec<Vec<u8>> {
    if text.len() <= MAX_POLICY_BYTES {
        return Vec::new();
    }
    let mut rest = text.as_bytes();
    let mut chunks = Vec::new();
    while !rest.is_empty() {
        let most = rest.len().min(MAX_BODY_BYTES);
        let line_ends = (MAX_BODY_BYTES / 2..=most).filter(|end| rest[end - 1] == b'\n');
        let end = line_ends.min_by_key(|end| Blake2s256::digest(&rest[end - 256..*end])).unwrap_or(most);
        let (chunk, after) = rest.split_at(end);
        chunks.push(chunk.to_vec());
        rest = after;
    }
    chunks
}
