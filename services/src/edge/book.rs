//! The definitions of edge addresses that this host knows. For each name the newest is in force, whoever wrote it.

use std::collections::BTreeMap;

use overlay_wire::edge::{EdgeDefinition, MAX_ADDRESSES, Purpose};
use overlay_wire::gossip::edge::{EdgeDefinitions, Table as _, TimedEdgeDefinition};
use overlay_wire::gossip::services::{next_definition_time, takes_effect_in};
use serde::{Deserialize, Serialize};

/// The most definitions and removals together.
const MAX_ENTRIES: usize = 4 * MAX_ADDRESSES;

/// A definition's purpose and name.
pub type DefinitionKey = (Purpose, String);

/// An entry as it is saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SavedDefinition {
    key: DefinitionKey,
    timed: TimedEdgeDefinition,
    /// Whether it was written on this host.
    is_own: bool,
}

/// Definitions and removals.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Book(BTreeMap<DefinitionKey, SavedDefinition>);

impl Book {
    /// The book with these entries; invalid ones are left out.
    #[must_use]
    pub fn load(saved: Vec<SavedDefinition>) -> Self {
        let valid = saved.into_iter().filter(|entry| EdgeDefinitions::is_valid(&entry.key, &entry.timed));
        Self(valid.take(MAX_ENTRIES).map(|entry| (entry.key.clone(), entry)).collect())
    }

    /// Its entries, to be saved.
    #[must_use]
    pub fn saved(&self) -> Vec<SavedDefinition> {
        self.0.values().cloned().collect()
    }

    /// Whether it has neither definitions nor removals.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The definition in force under a name.
    #[must_use]
    pub fn get(&self, purpose: Purpose, name: &str) -> Option<&EdgeDefinition> {
        self.0.get(&(purpose, name.to_owned()))?.timed.definition.as_ref()
    }

    /// The definitions in force with their names, the oldest first.
    #[must_use]
    pub fn in_force(&self) -> Vec<(String, EdgeDefinition)> {
        let mut entries: Vec<_> = self.0.values().collect();
        entries.sort_by_key(|entry| entry.timed.at_ms);
        entries.into_iter().filter_map(|entry| Some((entry.key.1.clone(), entry.timed.definition.clone()?))).collect()
    }

    /// Writes a definition or a removal that is newer than what is known. Returns false if there is no room.
    pub fn write(&mut self, key: DefinitionKey, definition: Option<EdgeDefinition>, now_ms: u64) -> bool {
        let at_ms = next_definition_time(self.0.get(&key).map_or(0, |known| known.timed.at_ms), now_ms);
        self.insert(SavedDefinition { key, timed: TimedEdgeDefinition { at_ms, definition }, is_own: true })
    }

    /// Merges the definitions of an authorised member, and returns whether anything changed.
    pub fn merge(&mut self, published: &BTreeMap<DefinitionKey, TimedEdgeDefinition>, now_ms: u64) -> bool {
        let mut has_changed = false;
        for (key, timed) in published {
            let is_newer = match self.0.get(key) {
                Some(known) => known.timed < *timed,
                None => !timed.is_expired(now_ms),
            };
            if is_newer && takes_effect_in(timed.at_ms, now_ms).is_zero() {
                has_changed |= self.insert(SavedDefinition { key: key.clone(), timed: timed.clone(), is_own: false });
            }
        }
        has_changed
    }

    /// Forgets old removals.
    pub fn expire(&mut self, now_ms: u64) {
        self.0.retain(|_, entry| !entry.timed.is_expired(now_ms));
    }

    /// All entries. A few hosts publish these, so that a definition outlives the host where it was written.
    #[must_use]
    pub fn all(&self) -> BTreeMap<DefinitionKey, TimedEdgeDefinition> {
        self.0.values().map(|entry| (entry.key.clone(), entry.timed.clone())).collect()
    }

    /// The entries that were written on this host.
    #[must_use]
    pub fn own(&self) -> BTreeMap<DefinitionKey, TimedEdgeDefinition> {
        self.0.values().filter(|entry| entry.is_own).map(|entry| (entry.key.clone(), entry.timed.clone())).collect()
    }

    /// In a full book a new entry takes the place of the oldest removal, if that is older.
    fn insert(&mut self, entry: SavedDefinition) -> bool {
        if self.0.len() >= MAX_ENTRIES && !self.0.contains_key(&entry.key) {
            let removals = self.0.values().filter(|it| it.timed.definition.is_none() && it.timed < entry.timed);
            let Some(oldest) = removals.min_by_key(|it| it.timed.at_ms).map(|it| it.key.clone()) else { return false };
            self.0.remove(&oldest);
        }
        self.0.insert(entry.key.clone(), entry);
        true
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::edge::Public;
    use overlay_wire::gossip::services::REMOVAL_LASTS_MS;

    use super::*;

    fn public(last: u8) -> Option<EdgeDefinition> {
        Some(EdgeDefinition::Public(Public { addresses: vec![[192, 0, 2, last].into()], ..Public::default() }))
    }

    fn written(definition: Option<EdgeDefinition>, now_ms: u64) -> Book {
        let mut book = Book::default();
        assert!(book.write((Purpose::Public, "web".to_owned()), definition, now_ms));
        book
    }

    #[test]
    fn hosts_agree_on_the_newest_in_any_order_and_also_on_a_tie() {
        let books = [written(public(1), 5), written(public(2), 9), written(public(3), 9)];
        for order in [[0, 1, 2], [2, 1, 0], [1, 2, 0]] {
            let mut book = Book::default();
            order.iter().for_each(|at| _ = book.merge(&books[*at].own(), 10));
            assert_eq!(book.get(Purpose::Public, "web"), public(3).as_ref());
            assert!(book.own().is_empty() && !book.merge(&books[0].all(), 10));
        }
    }

    #[test]
    fn removal_wins_over_a_host_that_comes_back_and_is_forgotten_in_the_end() {
        let (mut stale, mut current) = (written(public(1), 5), written(None, 9));
        assert!(!current.merge(&stale.all(), 10) && stale.merge(&current.all(), 10));
        assert!(stale.in_force().is_empty());
        stale.expire(10 + REMOVAL_LASTS_MS);
        assert!(stale.is_empty() && !stale.merge(&current.all(), 10 + REMOVAL_LASTS_MS));
    }

    #[test]
    fn definition_from_a_clock_far_ahead_waits_for_its_time() {
        let (mut book, ahead) = (Book::default(), written(public(1), 1_000_000).all());
        assert!(!book.merge(&ahead, 0) && book.merge(&ahead, 999_000));
    }

    #[test]
    fn saved_book_is_loaded_as_it_was() {
        let book = written(public(1), 5);
        let text = serde_json::to_string(&book.saved()).unwrap();
        assert_eq!(Book::load(serde_json::from_str(&text).unwrap()), book);
    }
}
