//! The cluster-wide policy: split into records by a member that may publish it, and reassembled by every member.
//!
//! The greatest (revision, hash) whose pieces have all arrived wins. A revision too high to have been reached honestly
//! ranks below all others ([`crate::policy::rank`]). While a newer policy is still arriving, the previous one stays in
//! force.

use std::time::Instant;

use blake2::{Blake2s256, Digest};
use overlay_wire::HostId;
use overlay_wire::gossip::body::BodyError;
use overlay_wire::gossip::{RecordKey, RecordKind};
use overlay_wire::membership::{MAX_POLICY_BYTES, PolicyShard};

use super::config::GossipError;
use super::outbox::Outbox;
use super::sources::Sources;
use super::store::Store;
use super::trust::Trust;
use super::view::GossipEvent;
use crate::policy::{ClusterPolicy, highest_revision, rank};

/// The hash that tells policy texts of one revision apart.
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
            self.current = saved;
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
        if text.len() > MAX_POLICY_BYTES {
            return Err(BodyError::TooLarge { bytes: text.len(), max: MAX_POLICY_BYTES }.into());
        }
        let shards = PolicyShard::cut(revision, hash, text.as_bytes())?;
        Ok((hash, shards.iter().map(PolicyShard::encode).collect()))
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
    is_whole.then_some(ClusterPolicy { revision: first.revision, hash: first.hash, author: owner, text })
}
