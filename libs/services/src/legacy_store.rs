//! Definitions as releases up to 0.3.0 save and merge them. For each name the newest is active, whoever wrote it.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use overlay_wire::gossip::services::{TimedVersion, next_definition_time, takes_effect_in};
use overlay_wire::gossip::sites::{EntryKey, EntryVersion, MAX_TEXT_BYTES, SitesEntryKind};
use serde::{Deserialize, Serialize};

/// A kind of definition with keys of type `K`.
pub trait LegacyDefinition<K>: Ord + Clone {
    /// The most definitions and removals together.
    const MAX_ENTRIES: usize;

    /// Whether an entry is well formed.
    fn is_valid(key: &K, timed: &TimedVersion<Self>) -> bool;
}

impl LegacyDefinition<EntryKey> for EntryVersion {
    const MAX_ENTRIES: usize = 16_384;

    fn is_valid((subject, name): &EntryKey, timed: &TimedVersion<Self>) -> bool {
        let fits = timed.definition.as_ref().is_none_or(|version| version.bytes() <= 2 * MAX_TEXT_BYTES);
        *subject != SitesEntryKind::Presence && name.len() <= 255 && fits
    }
}

/// An entry as it is saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LegacyEntry<K, V> {
    key: K,
    timed: TimedVersion<V>,
    /// Whether it was written on this host.
    is_own: bool,
}

/// Definitions and removals.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LegacyStore<K, V>(BTreeMap<K, LegacyEntry<K, V>>);

impl<K, V> Default for LegacyStore<K, V> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Ord + Clone, V: LegacyDefinition<K>> LegacyStore<K, V> {
    /// The store with these entries; invalid ones are left out.
    #[must_use]
    pub fn load(saved: Vec<LegacyEntry<K, V>>) -> Self {
        let valid = saved.into_iter().filter(|entry| V::is_valid(&entry.key, &entry.timed));
        Self(valid.take(V::MAX_ENTRIES).map(|entry| (entry.key.clone(), entry)).collect())
    }

    /// Returns the store with these versions. If they are too many, the oldest removals are left out.
    pub fn from_versions(versions: BTreeMap<K, TimedVersion<V>>, is_own: impl Fn(&K) -> bool) -> Self {
        let mut saved: Vec<_> =
            versions.into_iter().map(|(key, timed)| LegacyEntry { is_own: is_own(&key), key, timed }).collect();
        saved.sort_by_key(|entry| (entry.timed.definition.is_none(), Reverse(entry.timed.at_ms)));
        Self::load(saved)
    }

    /// Its entries, to be saved.
    #[must_use]
    pub fn saved(&self) -> Vec<LegacyEntry<K, V>> {
        self.0.values().cloned().collect()
    }

    /// Whether it has neither definitions nor removals.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The definition in effect under a key.
    #[must_use]
    pub fn definition(&self, key: &K) -> Option<&V> {
        self.0.get(key)?.timed.definition.as_ref()
    }

    /// The active definitions by key, each with the time at which it was written.
    pub fn definitions(&self) -> impl Iterator<Item = (&K, &V, u64)> {
        self.0.values().filter_map(|entry| Some((&entry.key, entry.timed.definition.as_ref()?, entry.timed.at_ms)))
    }

    /// Writes a definition or a removal that is newer than what is known. Returns false if the store is full.
    pub fn write(&mut self, key: K, definition: Option<V>, now_ms: u64) -> bool {
        let at_ms = next_definition_time(self.0.get(&key).map_or(0, |known| known.timed.at_ms), now_ms);
        self.insert(LegacyEntry { key, timed: TimedVersion { at_ms, definition }, is_own: true })
    }

    /// Merges the definitions of an authorised member, and returns whether anything changed.
    pub fn merge(&mut self, published: &BTreeMap<K, TimedVersion<V>>, now_ms: u64) -> bool {
        let mut has_changed = false;
        for (key, timed) in published {
            let is_newer = match self.0.get(key) {
                Some(known) => known.timed < *timed,
                None => !timed.is_expired(now_ms),
            };
            if is_newer && takes_effect_in(timed.at_ms, now_ms).is_zero() && V::is_valid(key, timed) {
                has_changed |= self.insert(LegacyEntry { key: key.clone(), timed: timed.clone(), is_own: false });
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
    pub fn all(&self) -> BTreeMap<K, TimedVersion<V>> {
        self.0.values().map(|entry| (entry.key.clone(), entry.timed.clone())).collect()
    }

    /// The entries that were written on this host.
    #[must_use]
    pub fn own(&self) -> BTreeMap<K, TimedVersion<V>> {
        self.0.values().filter(|entry| entry.is_own).map(|entry| (entry.key.clone(), entry.timed.clone())).collect()
    }

    /// In a full store a new entry takes the place of the oldest removal, if that is older.
    fn insert(&mut self, entry: LegacyEntry<K, V>) -> bool {
        if self.0.len() >= V::MAX_ENTRIES && !self.0.contains_key(&entry.key) {
            let removals = self.0.values().filter(|it| it.timed.definition.is_none() && it.timed < entry.timed);
            let Some(oldest) = removals.min_by_key(|it| it.timed.at_ms).map(|it| it.key.clone()) else { return false };
            self.0.remove(&oldest);
        }
        self.0.insert(entry.key.clone(), entry);
        true
    }
}
