//! The store of everything that administrators define for the whole cluster.
//!
//! Every member holds all definitions. Each key has a [`VersionRegister`] with the active version, and with the versions that it has
//! overwritten unknowingly. Merging does not depend on the order of arrival, so hosts that have seen the same versions agree.
//!
//! [`Definitions`] is a snapshot that is cheap to clone. [`Gossip`](crate::gossip::Gossip) owns the live copy and exchanges it.

mod edit;
mod entry;
mod file;
mod history;
mod import;
mod index;
mod register;
mod replica;
mod signers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::definition::{DefinitionId, DefinitionKind};

pub(crate) use self::edit::DefinitionEditor;
pub use self::edit::{DefinitionEdit, EditError, TrialVerdict};
pub use self::entry::{DefinitionEntry, has_trial};
pub(crate) use self::entry::{LAPSED, TrialTimes};
pub use self::file::DefinitionFileError;
pub use self::history::TrialStage;
pub use self::import::ImportedVersion;
pub(crate) use self::index::VersionIndex;
pub use self::register::VersionRegister;
pub(crate) use self::replica::{DefinitionReplica, MAX_STORED_BYTES};
pub(crate) use self::signers::{DefinitionSigner, DefinitionSigners, SignerScope, SigningKey};

/// The registers of one kind, by name.
type RegisterTable = BTreeMap<String, VersionRegister>;

/// The definitions that a host knows at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definitions {
    tables: BTreeMap<DefinitionKind, Arc<RegisterTable>>,
}

impl Definitions {
    /// Whether nothing was ever defined.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.registers().next().is_none()
    }

    /// Returns the versions of a key.
    #[must_use]
    pub fn register(&self, key: &DefinitionId) -> Option<&VersionRegister> {
        self.tables.get(&key.kind)?.get(&key.name)
    }

    /// Returns the active version, which may be a removal.
    #[must_use]
    pub fn current(&self, key: &DefinitionId) -> Option<&Arc<DefinitionEntry>> {
        self.register(key).map(VersionRegister::current)
    }

    /// Returns the active text at a time.
    #[must_use]
    pub fn text(&self, key: &DefinitionId, now_ms: u64) -> Option<&str> {
        self.register(key)?.active_at(now_ms).text_at(now_ms)
    }

    /// Returns the active versions of one kind by name, including removals.
    pub fn of_kind(&self, kind: DefinitionKind) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        self.tables.get(&kind).into_iter().flat_map(|table| table.values()).map(VersionRegister::current)
    }

    /// Returns a snapshot with the versions of one kind.
    #[must_use]
    pub fn only(&self, kind: DefinitionKind) -> Self {
        Self { tables: self.tables.get(&kind).map(|table| (kind, Arc::clone(table))).into_iter().collect() }
    }

    /// Whether two snapshots have the same versions of a kind. This is quick unless they differ.
    #[must_use]
    pub fn has_same(&self, other: &Self, kind: DefinitionKind) -> bool {
        self.tables.get(&kind) == other.tables.get(&kind)
    }

    /// Returns the active versions of all kinds, including removals.
    pub fn all(&self) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        self.registers().map(VersionRegister::current)
    }

    /// Ends the trials whose time is over, for good. Gossip does this by itself for its own copy.
    pub fn lapse_trials(&mut self, now_ms: u64) {
        let lapsed = self.trials().into_values().filter(|trial| trial.end_ms <= now_ms);
        self.set_trial_ends(&lapsed.map(|trial| (trial.id, LAPSED)).collect());
    }

    /// Returns the trials of all versions by id. A version that has just arrived cannot put its trial's end off.
    pub(crate) fn trials(&self) -> BTreeMap<u64, TrialTimes> {
        let mut trials = BTreeMap::new();
        for times in self.entries().filter_map(|entry| entry.trial_times()) {
            let known = trials.entry(times.id).or_insert(times);
            known.end_ms = known.end_ms.min(times.end_ms);
        }
        trials
    }

    /// Returns the versions of each key that changes if the trials get these ends, which are by id.
    fn retimed(&self, ends: &BTreeMap<u64, u64>) -> Vec<(DefinitionId, Vec<Arc<DefinitionEntry>>)> {
        let new_end = |entry: &DefinitionEntry| {
            let trial = entry.trial_times()?;
            ends.get(&trial.id).copied().filter(|end_ms| *end_ms != trial.end_ms)
        };

        let mut changed = Vec::new();
        for register in self.registers().filter(|register| register.entries().iter().any(|it| new_end(it).is_some())) {
            let entries = register.entries().iter().map(|entry| match new_end(entry) {
                Some(end_ms) => Arc::new(entry.with_trial_end(end_ms)),
                None => Arc::clone(entry),
            });
            changed.push((register.current().key().clone(), entries.collect()));
        }
        changed
    }

    fn set_trial_ends(&mut self, ends: &BTreeMap<u64, u64>) {
        for (key, entries) in self.retimed(ends) {
            self.set(&key, VersionRegister::merge(entries, |entry| entry.signature().is_some()));
        }
    }

    /// Returns the versions that were overwritten unknowingly, and that nobody has accepted or restored.
    pub fn lost(&self, now_ms: u64) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        let lost = self.registers().flat_map(move |register| register.lost(now_ms));
        lost.filter(|entry| entry.key().kind != DefinitionKind::HORIZON)
    }

    /// Returns the versions of each key.
    pub fn registers(&self) -> impl Iterator<Item = &VersionRegister> {
        self.tables.values().flat_map(|table| table.values())
    }

    /// Returns all versions, in effect or not.
    pub fn entries(&self) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        self.registers().flat_map(VersionRegister::entries)
    }

    /// Returns the versions of a key, the greatest first.
    #[must_use]
    pub fn entries_of(&self, key: &DefinitionId) -> &[Arc<DefinitionEntry>] {
        self.register(key).map_or(&[], VersionRegister::entries)
    }

    fn set(&mut self, key: &DefinitionId, register: Option<VersionRegister>) {
        let table = Arc::make_mut(self.tables.entry(key.kind).or_default());
        match register {
            Some(register) => table.insert(key.name.clone(), register),
            None => table.remove(&key.name),
        };
    }

    /// Returns the time before which signatures no longer count, in Unix milliseconds.
    fn horizon_ms(&self) -> u64 {
        let Some(entry) = self.of_kind(DefinitionKind::HORIZON).next() else { return 0 };
        let stated = entry.text_at(0).and_then(|text| text.parse().ok());
        entry.version().rank.min(stated.unwrap_or(0))
    }
}

/// Adds versions without verifying them. An author does this to save its changes before they come into force.
impl Extend<Arc<DefinitionEntry>> for Definitions {
    fn extend<T: IntoIterator<Item = Arc<DefinitionEntry>>>(&mut self, entries: T) {
        for entry in entries {
            let mut candidates = self.entries_of(entry.key()).to_vec();
            candidates.push(Arc::clone(&entry));
            self.set(entry.key(), VersionRegister::merge(candidates, |entry| entry.signature().is_some()));
        }
    }
}
