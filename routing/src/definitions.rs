//! The store of everything that administrators define for the whole cluster.
//!
//! Every member holds all definitions. Each key has a [`Register`] with the version in force, and with the versions that it has
//! overwritten unknowingly. Merging does not depend on the order of arrival, so hosts that have seen the same versions agree.
//!
//! [`Definitions`] is a snapshot that is cheap to clone. [`Gossip`](crate::gossip::Gossip) owns the live copy and exchanges it.

mod edit;
mod entry;
mod file;
mod index;
mod register;
mod replica;
mod signers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::definition::{Key, Kind};

pub(crate) use self::edit::Editor;
pub use self::edit::{Edit, EditError, Import};
pub use self::entry::Entry;
pub use self::file::FileError;
pub(crate) use self::index::Index;
pub use self::register::Register;
pub(crate) use self::replica::{MAX_STORED_BYTES, Replica};
pub(crate) use self::signers::{Scope, Signer, Signers, SigningKey};

/// The registers of one kind, by name.
type Table = BTreeMap<String, Register>;

/// The definitions that a host knows at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Definitions {
    tables: BTreeMap<Kind, Arc<Table>>,
    /// Whether a member was last known to run a release without this store. A restarted host relies on it until it knows better.
    has_older_members: bool,
}

impl Definitions {
    /// Whether nothing was ever defined.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.registers().next().is_none()
    }

    /// Returns the versions of a key.
    #[must_use]
    pub fn register(&self, key: &Key) -> Option<&Register> {
        self.tables.get(&key.kind)?.get(&key.name)
    }

    /// Returns the version in force, which may be a removal.
    #[must_use]
    pub fn current(&self, key: &Key) -> Option<&Arc<Entry>> {
        self.register(key).map(Register::current)
    }

    /// Returns the text in force at a time.
    #[must_use]
    pub fn text(&self, key: &Key, now_ms: u64) -> Option<&str> {
        self.current(key)?.text_at(now_ms)
    }

    /// Returns the versions in force of one kind by name, including removals.
    pub fn of_kind(&self, kind: Kind) -> impl Iterator<Item = &Arc<Entry>> {
        self.tables.get(&kind).into_iter().flat_map(|table| table.values()).map(Register::current)
    }

    /// Whether two snapshots have the same versions of a kind. This is quick unless they differ.
    #[must_use]
    pub fn has_same(&self, other: &Self, kind: Kind) -> bool {
        self.tables.get(&kind) == other.tables.get(&kind)
    }

    /// Returns the end of the first trial of a kind that is still running.
    #[must_use]
    pub fn next_trial_end(&self, kind: Kind, now_ms: u64) -> Option<u64> {
        self.of_kind(kind)
            .filter_map(|entry| entry.version().content.trial_at(now_ms))
            .map(|trial| trial.until_ms)
            .min()
    }

    /// Returns the versions that were overwritten unknowingly, and that nobody has accepted or restored.
    pub fn lost(&self, now_ms: u64) -> impl Iterator<Item = &Arc<Entry>> {
        let lost = self.registers().flat_map(move |register| register.lost(now_ms));
        lost.filter(|entry| entry.key().kind != Kind::HORIZON)
    }

    /// Adds versions from the state files of an older release, as far as they are news.
    pub fn import(&mut self, imports: impl IntoIterator<Item = Import>, now_ms: u64) {
        for import in imports {
            // The file's copy of the version in force may lack the settings of a later release.
            if self.current(&import.key).is_some_and(|current| import.rank <= current.version().rank) {
                continue;
            }

            let entry = import.into_entry(self, now_ms);
            self.extend(entry.map(Arc::new));
        }
    }

    fn registers(&self) -> impl Iterator<Item = &Register> {
        self.tables.values().flat_map(|table| table.values())
    }

    fn entries(&self) -> impl Iterator<Item = &Arc<Entry>> {
        self.registers().flat_map(Register::entries)
    }

    fn entries_of(&self, key: &Key) -> &[Arc<Entry>] {
        self.register(key).map_or(&[], Register::entries)
    }

    fn set(&mut self, key: &Key, register: Option<Register>) {
        let table = Arc::make_mut(self.tables.entry(key.kind).or_default());
        match register {
            Some(register) => table.insert(key.name.clone(), register),
            None => table.remove(&key.name),
        };
    }

    /// Returns the time before which signatures no longer count, in Unix milliseconds.
    fn horizon_ms(&self) -> u64 {
        let Some(entry) = self.of_kind(Kind::HORIZON).next() else { return 0 };
        let stated = entry.text_at(0).and_then(|text| text.parse().ok());
        entry.version().rank.min(stated.unwrap_or(0))
    }
}

/// Adds versions without verifying them. An author does this to save its changes before they come into force.
impl Extend<Arc<Entry>> for Definitions {
    fn extend<T: IntoIterator<Item = Arc<Entry>>>(&mut self, entries: T) {
        for entry in entries {
            let mut candidates = self.entries_of(entry.key()).to_vec();
            candidates.push(Arc::clone(&entry));
            self.set(entry.key(), Register::merge(candidates, |entry| entry.signature().is_some()));
        }
    }
}
