//! The cluster-wide policy: split into records by a member that may publish it, and reassembled by every member.
//!
//! The greatest (revision, hash) whose pieces have all arrived wins. A revision too high to have been reached honestly
//! ranks below all others ([`crate::policy::rank`]). While a newer policy is still arriving, the previous one stays in
//! force.
//!
//! A text that is too long for the records travels in a document. The records then hold a notice with its hash, under the same revision.
//! Releases without documents refuse the notice as a policy of a newer format, keep their rules, and say so.

use std::time::Instant;

use blake2::{Blake2s256, Digest};
use overlay_wire::HostId;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::record::MAX_BODY_BYTES;
use overlay_wire::gossip::{RecordKey, RecordKind};
use overlay_wire::membership::document::MAX_DOCUMENT_BYTES;
use overlay_wire::membership::policy::MAX_POLICY_SHARDS;
use overlay_wire::membership::{MAX_POLICY_BYTES, PolicyShard, PolicyStatus};

use super::config::GossipError;
use super::outbox::Outbox;
use super::sources::Sources;
use super::store::Store;
use super::trust::Trust;
use super::view::GossipEvent;
use crate::policy::{ClusterPolicy, NOTICE, highest_revision, rank};

/// The hash that distinguishes policy texts with the same revision.
pub(super) fn policy_hash(text: &str) -> [u8; 32] {
    Blake2s256::new().chain_update(b"overlay policy v1\0").chain_update(text.as_bytes()).finalize().into()
}

/// The cluster's policy as far as this host knows it.
#[derive(Default)]
pub(super) struct CurrentPolicy {
    current: Option<ClusterPolicy>,
}

impl CurrentPolicy {
    pub(super) fn get(&self) -> Option<&ClusterPolicy> {
        self.current.as_ref()
    }

    /// Restores the policy saved by an earlier run, unless one is already known.
    pub(super) fn restore(&mut self, saved: Option<ClusterPolicy>) {
        if self.current.is_none() {
            self.current = saved.filter(|policy| !policy.is_notice());
        }
    }

    /// Splits a new policy into record bodies. Returns them with the hash of the text.
    pub(super) fn shards(
        &self,
        trust: &Trust,
        revision: u64,
        text: &str,
        now: Instant,
    ) -> Result<([u8; 32], Vec<Vec<u8>>), GossipError> {
        let hash = policy_hash(text);
        if let Some(known) = &self.current {
            let unix = unix_for_policy(trust, now);
            let is_possible = |revision| revision <= highest_revision(unix);
            if (is_possible(revision), revision) <= (is_possible(known.revision), known.revision) {
                return Err(GossipError::OldRevision { revision, known: known.revision });
            }
        }
        if text.len() > MAX_DOCUMENT_BYTES {
            return Err(BodyError::TooLarge { bytes: text.len(), max: MAX_DOCUMENT_BYTES }.into());
        }
        let (notice, pieces) = (notice(&hash), cut(text));
        let in_records = if pieces.is_empty() { text } else { &notice };
        let shards = PolicyShard::cut(revision, policy_hash(in_records), in_records.as_bytes())?;
        let mut bodies: Vec<Vec<u8>> = shards.iter().map(PolicyShard::encode).collect();
        if !pieces.is_empty() {
            bodies.resize(MAX_POLICY_SHARDS, Vec::new());
            bodies.extend(pieces);
        }
        Ok((hash, bodies))
    }

    /// The pieces of the current policy, if it needs a document. A new revision has most of them too.
    pub(super) fn pieces(&self) -> Vec<Vec<u8>> {
        self.current.as_ref().map(|policy| cut(&policy.text)).unwrap_or_default()
    }

    /// Maps the status that an older release reports for a notice to the policy that the notice names.
    pub(super) fn translate(&self, status: PolicyStatus) -> PolicyStatus {
        match self.current.as_ref().filter(|it| it.hash != status.hash && policy_hash(&notice(&it.hash)) == status.hash)
        {
            Some(policy) => {
                let reason = format!("its release takes no policy above {MAX_POLICY_BYTES} bytes: upgrade it");
                PolicyStatus { hash: policy.hash, reason, ..status }
            }
            None => status,
        }
    }

    /// The revision for a change made now: above all published ones, ignoring those that are impossibly high.
    pub(super) fn next_revision(&self, sources: Sources<'_>, now: Instant) -> u64 {
        let Sources { peers, store, trust, .. } = sources;
        let highest = highest_revision(unix_for_policy(trust, now));
        let is_one = |key: &RecordKey| key.kind == RecordKind::POLICY && trust.may_write_policy(peers, key.owner);
        let pieces = store.iter().filter(|record| is_one(&record.key));
        let stored =
            pieces.filter_map(|record| Some(PolicyShard::decode(&record.body, record.key.shard).ok()?.revision));
        let known = self.current.iter().map(|policy| policy.revision);
        // A host with a correct clock can publish a higher revision within a second.
        stored.chain(known).filter(|revision| *revision <= highest).max().unwrap_or(0) + 1
    }

    /// Assembles the complete policies and adopts any that outranks the current one.
    pub(super) fn update(&mut self, sources: Sources<'_>, outbox: &mut Outbox) {
        let Sources { host, peers, store, trust, .. } = sources;
        // The clock is set every minute, which is exact enough.
        let unix = trust.unix_last_set().unwrap_or(u64::MAX);
        let owners: Vec<HostId> = peers.keys().copied().chain([host]).collect();
        for owner in owners {
            if !trust.may_write_policy(peers, owner) {
                continue;
            }
            let Some(policy) = complete_policy(store, owner) else { continue };
            if self.current.as_ref().is_none_or(|known| rank(known, unix) < rank(&policy, unix)) {
                self.current = Some(policy.clone());
                outbox.emit(GossipEvent::PolicyChanged(Box::new(policy)));
            }
        }
    }
}

/// The wall clock against which revisions are checked. Until it is set, no revision is too high.
fn unix_for_policy(trust: &Trust, now: Instant) -> u64 {
    trust.unix_now(now).unwrap_or(u64::MAX)
}

/// The whole text an owner published, if every piece of it is here.
fn complete_policy(store: &Store, owner: HostId) -> Option<ClusterPolicy> {
    let piece = |shard: u16| {
        let record = store.get(&RecordKey { owner, kind: RecordKind::POLICY, shard })?;
        PolicyShard::decode(&record.body, shard).ok()
    };
    let first = piece(0)?;
    let mut bytes = Vec::new();
    for shard in 0..u16::from(first.count) {
        let part = piece(shard)?;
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
    let pieces = store.of_kind(owner, RecordKind::POLICY).filter(|it| usize::from(it.key.shard) >= MAX_POLICY_SHARDS);
    let text = String::from_utf8(pieces.flat_map(|record| &record.body).copied().collect()).ok()?;
    let hash = policy_hash(&text);
    (text.len() <= MAX_DOCUMENT_BYTES && notice(&hash) == policy.text).then_some(ClusterPolicy { hash, text, ..policy })
}

/// The placeholder text in the records of a policy that travels in a document.
fn notice(hash: &[u8; 32]) -> String {
    let hex: Vec<String> = hash.iter().map(|byte| format!("{byte:02x}")).collect();
    format!("{NOTICE}{}\n\n", hex.concat())
}

/// Cuts a text that is too long for the records into pieces of 512 to 1,024 bytes; a shorter text gives none. The content of a line
/// decides whether a piece ends after it, so that texts with the same lines have the same pieces wherever those lines stand.
fn cut(text: &str) -> Vec<Vec<u8>> {
    if text.len() <= MAX_POLICY_BYTES {
        return Vec::new();
    }
    let mut rest = text.as_bytes();
    let mut pieces = Vec::new();
    while !rest.is_empty() {
        let most = rest.len().min(MAX_BODY_BYTES);
        let line_ends = (MAX_BODY_BYTES / 2..=most).filter(|end| rest[end - 1] == b'\n');
        let end = line_ends.min_by_key(|end| Blake2s256::digest(&rest[end - 256..*end])).unwrap_or(most);
        let (piece, after) = rest.split_at(end);
        pieces.push(piece.to_vec());
        rest = after;
    }
    pieces
}
