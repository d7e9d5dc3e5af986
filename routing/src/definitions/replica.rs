//! This host's live copy of the definitions, and which of them it can prove to others.
//!
//! A version is *signed* while its signer has the permission. Only those are offered and accepted, because a revoked key could sign
//! anything. A version that has lost its signature stays active, and every host with the right endorses it with its own.
//!
//! Removals are kept, so that nobody can replay what they removed. When there are too many, a *horizon* voids all signatures before
//! some time. The removals before it are then forgotten, and everything else is signed again.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, DefinitionVersion};

use super::Definitions;
use super::edit::{DefinitionEdit, EditError};
use super::entry::DefinitionEntry;
use super::import::ImportedVersion;
use super::index::VersionIndex;
use super::register::VersionRegister;
use super::signers::{DefinitionSigners, SigningKey};

/// The size beyond which an author adds nothing.
const MAX_WRITTEN_BYTES: usize = 64 << 20;
/// The size beyond which a member accepts nothing. The margin is for changes on both sides of a partition.
pub(crate) const MAX_STORED_BYTES: usize = 96 << 20;
/// The number of removals at which the older half is forgotten.
pub(super) const MAX_REMOVALS: usize = 16_384;
/// Removals are kept for at least a day.
pub(super) const MIN_REMOVAL_AGE_MS: u64 = 24 * 3600 * 1000;
/// The most endorsements in one step, which then takes some 30 ms.
const ENDORSEMENTS_PER_STEP: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct DefinitionReplica {
    definitions: Definitions,
    signers: DefinitionSigners,
    horizon_ms: u64,
    index: VersionIndex,
    /// The keys with a version that is not signed.
    unsigned: BTreeSet<DefinitionId>,
    bytes: usize,
    /// Counts the changes of the definitions.
    generation: u64,
    /// Counts the events after which a version that this host did not want may be wanted.
    trust_epoch: u64,
}

impl DefinitionReplica {
    pub(crate) fn definitions(&self) -> &Definitions {
        &self.definitions
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    pub(crate) fn signers(&self) -> &DefinitionSigners {
        &self.signers
    }

    pub(crate) fn index(&self) -> &VersionIndex {
        &self.index
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation
    }

    pub(crate) fn trust_epoch(&self) -> u64 {
        self.trust_epoch
    }

    pub(crate) fn set_signers(&mut self, signers: DefinitionSigners) {
        if signers != self.signers {
            self.signers = signers;
            self.recheck_signatures();
        }
    }

    /// Whether a version from a member is within the limits, beside `pending_bytes` of others.
    pub(crate) fn is_within_limits(&self, entry: &DefinitionEntry, pending_bytes: usize, now_ms: u64) -> bool {
        // The limit grows with time, so there is always a higher rank. It is too high to depend on a correct clock.
        let max_rank = now_ms.saturating_add(1 << 52);
        let replaced_bytes = self.definitions.entries_of(entry.key()).iter().filter(|known| entry.supersedes(known));
        let is_smaller = entry.bytes() <= replaced_bytes.map(|known| known.bytes()).sum();
        let has_space = is_smaller || self.bytes + pending_bytes + entry.bytes() <= MAX_STORED_BYTES;

        has_space && entry.version().rank <= max_rank && !self.is_before_horizon(entry)
    }

    /// Whether a signed version has replaced this one, so that merging it would change nothing.
    pub(crate) fn is_obsolete(&self, entry: &DefinitionEntry) -> bool {
        self.definitions.entries_of(entry.key()).iter().any(|known| known.supersedes(entry) && self.is_signed(known))
    }

    /// Merges versions whose signatures, if they have any, are genuine.
    pub(crate) fn merge(&mut self, entries: impl IntoIterator<Item = Arc<DefinitionEntry>>) {
        for entry in entries {
            let mut candidates = self.definitions.entries_of(entry.key()).to_vec();
            candidates.push(Arc::clone(&entry));
            self.replace(entry.key(), candidates);
        }

        if self.horizon_ms != self.definitions.horizon_ms() {
            self.horizon_ms = self.definitions.horizon_ms();
            self.recheck_signatures();
        }
    }

    /// Gives trials their ends by this host's clock, by id.
    pub(crate) fn set_trial_ends(&mut self, ends: &BTreeMap<u64, u64>) {
        for (key, entries) in self.definitions.retimed(ends) {
            self.replace(&key, entries);
        }
    }

    pub(crate) fn import(&mut self, import: ImportedVersion, now_ms: u64) {
        if !import.is_early(now_ms)
            && let Some(entry) = import.into_entry(&self.definitions, now_ms)
            && self.is_within_limits(&entry, 0, now_ms)
        {
            self.merge([Arc::new(entry)]);
        }
    }

    /// Signs new versions without storing them.
    pub(crate) fn sign(
        &self,
        versions: Vec<DefinitionVersion>,
        key: SigningKey<'_>,
        now_ms: u64,
    ) -> Result<Vec<Arc<DefinitionEntry>>, EditError> {
        let mut entries = Vec::new();
        let mut bytes = self.bytes;

        for version in versions {
            if !self.signers.may_sign(key.host, version.key.kind) {
                return Err(EditError::NoRight(version.key));
            }

            let entry = key.sign(version, now_ms.max(self.horizon_ms));
            if entry.version().content.text.is_some() && !entry.version().is_dismissed {
                bytes += entry.bytes();
                bytes -= self.definitions.current(entry.key()).map_or(0, |current| current.bytes().min(bytes));
            }
            entries.push(Arc::new(entry));
        }

        if bytes > MAX_WRITTEN_BYTES.max(self.bytes) {
            return Err(EditError::Full { max_bytes: MAX_WRITTEN_BYTES });
        }
        Ok(entries)
    }

    /// Signs some of the versions that were imported, or whose signer has lost the permission.
    ///
    /// A signature before the horizon is not renewed: this host has been away, and the version may have been removed meanwhile.
    pub(crate) fn endorse(&mut self, key: SigningKey<'_>, now_ms: u64) {
        if !self.signers.contains(key.host) {
            return;
        }

        let keys = self.unsigned.iter().filter(|unsigned| self.signers.may_sign(key.host, unsigned.kind));
        let endorsed: Vec<Arc<DefinitionEntry>> = keys
            .flat_map(|unsigned| self.definitions.entries_of(unsigned))
            .filter(|entry| !self.is_signed(entry) && !self.is_before_horizon(entry))
            .take(ENDORSEMENTS_PER_STEP)
            .map(|entry| Arc::new(key.sign(entry.version().clone(), now_ms.max(self.horizon_ms))))
            .collect();
        self.merge(endorsed);
    }

    /// Returns the versions that are not signed, and that make this host differ from the other members. They are active or lost.
    pub(crate) fn unconfirmed(&self, now_ms: u64) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        let mut unconfirmed = Vec::new();
        for register in self.unsigned.iter().filter_map(|key| self.definitions.register(key)) {
            let signed = register.entries().iter().find(|entry| self.is_signed(entry));
            if signed.and_then(|entry| entry.text_at(now_ms)) != register.current().text_at(now_ms) {
                unconfirmed.push(register.current());
            }
            unconfirmed.extend(register.lost(now_ms).filter(|entry| !self.is_signed(entry)));
        }
        unconfirmed.into_iter()
    }

    /// Drops the versions of a key that are not signed.
    pub(crate) fn discard_unsigned(&mut self, key: &DefinitionId) {
        let mut entries = self.definitions.entries_of(key).to_vec();
        entries.retain(|entry| self.is_signed(entry));
        self.replace(key, entries);
        self.trust_epoch += 1;
    }

    /// Returns the edit that moves the horizon, if there are too many removals.
    pub(crate) fn next_horizon(&self, now_ms: u64) -> Option<DefinitionEdit> {
        let removals = self.definitions.registers().filter(|register| is_removed(register, now_ms));
        let mut times: Vec<u64> = removals.map(|register| signed_at(register.current())).collect();
        if times.len() < MAX_REMOVALS {
            return None;
        }

        times.sort_unstable();
        let horizon_ms = times[times.len() - MAX_REMOVALS / 2].saturating_add(1);
        if horizon_ms <= self.horizon_ms || now_ms.saturating_sub(horizon_ms) < MIN_REMOVAL_AGE_MS {
            return None;
        }

        let key = DefinitionId::new(DefinitionKind::HORIZON, "");
        let base = self.definitions.current(&key).map(|entry| entry.id());
        Some(DefinitionEdit::Write { key, base, content: Content { text: Some(horizon_ms.to_string()), trial: None } })
    }

    /// Applies a new horizon, and signs again what has to outlive it.
    pub(crate) fn move_horizon(&mut self, horizon: Vec<Arc<DefinitionEntry>>, key: SigningKey<'_>, now_ms: u64) {
        let signed: Vec<Arc<DefinitionEntry>> =
            self.definitions.entries().filter(|entry| self.is_signed(entry)).cloned().collect();
        self.merge(horizon);

        let renewed: Vec<Arc<DefinitionEntry>> = signed
            .iter()
            .filter(|entry| self.is_before_horizon(entry) && self.definitions.register(entry.key()).is_some())
            .map(|entry| Arc::new(key.sign(entry.version().clone(), now_ms)))
            .collect();
        self.merge(renewed);
    }

    fn is_signed(&self, entry: &DefinitionEntry) -> bool {
        let has_right =
            entry.signature().is_some_and(|signature| self.signers.may_sign(signature.signer, entry.key().kind));
        has_right && !self.is_before_horizon(entry)
    }

    fn is_before_horizon(&self, entry: &DefinitionEntry) -> bool {
        signed_at(entry) < self.horizon_ms
    }

    /// Works out again which versions are signed, and forgets the removals before the horizon.
    fn recheck_signatures(&mut self) {
        self.trust_epoch += 1;

        for register in self.definitions.clone().registers() {
            let current = register.current();
            let is_old = register.entries().iter().all(|entry| self.is_before_horizon(entry));
            let is_forgotten = is_old && is_removed(register, self.horizon_ms);
            self.replace(current.key(), if is_forgotten { Vec::new() } else { register.entries().to_vec() });
        }
    }

    fn replace(&mut self, key: &DefinitionId, candidates: Vec<Arc<DefinitionEntry>>) {
        for entry in self.definitions.entries_of(key) {
            self.index.remove(entry.id());
            self.bytes -= entry.bytes();
        }
        self.unsigned.remove(key);

        let register = VersionRegister::merge(candidates, |entry| self.is_signed(entry));
        for entry in register.iter().flat_map(VersionRegister::entries) {
            self.bytes += entry.bytes();
            if self.is_signed(entry) {
                self.index.insert(Arc::clone(entry));
            } else {
                self.unsigned.insert(key.clone());
            }
        }

        if register.as_ref() != self.definitions.register(key) {
            self.definitions.set(key, register);
            self.generation += 1;
        }
    }
}

fn signed_at(entry: &DefinitionEntry) -> u64 {
    entry.signature().map_or(entry.version().at_ms, |signature| signature.at_ms)
}

/// Whether a definition is gone for good at a time, and no loss is waiting for an answer.
fn is_removed(register: &VersionRegister, now_ms: u64) -> bool {
    let content = &register.current().version().content;
    content.text_at(now_ms).is_none() && content.trial_at(now_ms).is_none() && register.lost(now_ms).next().is_none()
}
