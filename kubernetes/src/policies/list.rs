//! The objects of one kind as a watch has shown them, and whether the watch has caught up with a later read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::object::ListEntry;
use crate::tables::{ObjectFindings, VersionKind};

/// An update from a watch.
#[derive(Debug)]
pub(crate) enum WatchUpdate<T> {
    /// These are all the objects at this `resourceVersion`.
    All(BTreeMap<String, ListEntry<T>>, String),
    /// One object has changed or is gone, at this `resourceVersion`.
    One(String, Option<ListEntry<T>>, String),
    /// Nothing else has changed up to this `resourceVersion`.
    Bookmark(String),
    /// The watch has failed. The server may come back with an older state, in which versions mean something else.
    Lost,
}

/// Some of the objects of one kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ListScope {
    All,
    /// The objects in this namespace.
    Namespace(String),
    /// The one with this name, of a kind without namespaces.
    Name(String),
}

/// The result of a consistent read.
#[derive(Debug, Clone)]
pub(crate) struct VersionListing {
    pub(crate) scope: ListScope,
    /// The `resourceVersion` of each object, by key.
    pub(crate) versions: BTreeMap<String, String>,
    /// The `resourceVersion` of the read; empty if the server does not have the kind.
    pub(crate) version: String,
}

/// The objects of one kind, by key.
#[derive(Debug)]
pub(super) struct WatchedList<T> {
    pub(super) entries: BTreeMap<String, ListEntry<T>>,
    pub(super) is_complete: bool,
    /// The version up to which the watch has shown every change, if that is known. Within a kind, versions are ascending numbers.
    position: Option<u128>,
    /// The keys whose values have changed since they were last taken.
    pub(super) changed: BTreeSet<String>,
}

impl<T> Default for WatchedList<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), is_complete: false, position: None, changed: BTreeSet::new() }
    }
}

impl<T: PartialEq> WatchedList<T> {
    /// Applies an update. Returns the keys whose values have changed, each with its former value.
    pub(super) fn apply(&mut self, update: WatchUpdate<T>) -> Vec<(String, Option<Arc<T>>)> {
        let (mut former, version) = match update {
            WatchUpdate::All(entries, version) => {
                self.is_complete = true;
                let before = std::mem::replace(&mut self.entries, entries);
                let added = self.entries.keys().filter(|key| !before.contains_key(*key));
                let mut former: Vec<_> = added.map(|key| (key.clone(), None)).collect();
                former.extend(before.into_iter().map(|(key, entry)| (key, entry.value)));
                (former, version)
            }
            WatchUpdate::One(key, entry, version) => {
                let before = match entry {
                    Some(entry) => self.entries.insert(key.clone(), entry),
                    None => self.entries.remove(&key),
                };
                (vec![(key, before.and_then(|entry| entry.value))], version)
            }
            WatchUpdate::Bookmark(version) => (Vec::new(), version),
            WatchUpdate::Lost => (Vec::new(), String::new()),
        };
        self.position = version.parse().ok();
        former.retain(|(key, value)| self.value(key) != value.as_ref());
        self.changed.extend(former.iter().map(|(key, _)| key.clone()));
        former
    }

    pub(super) fn value(&self, key: &str) -> Option<&Arc<T>> {
        self.entries.get(key)?.value.as_ref()
    }

    pub(super) fn values(&self) -> impl Iterator<Item = (&String, &Arc<T>)> {
        self.entries.iter().filter_map(|(key, entry)| Some((key, entry.value.as_ref()?)))
    }

    pub(super) fn uid(&self, key: &str) -> Option<&str> {
        self.entries.get(key)?.uid.as_deref()
    }

    /// Adds each object's own diagnostics.
    pub(super) fn add_diagnostics(&self, findings: &mut ObjectFindings, kind: VersionKind) {
        for (key, entry) in &self.entries {
            entry.diagnostics.iter().for_each(|diagnostic| findings.add(kind, key, entry.uid.as_deref(), diagnostic));
        }
    }

    /// Counts every value as changed, and nothing else.
    pub(super) fn mark_all_changed(&mut self) {
        self.changed = self.values().map(|(key, _)| key.clone()).collect();
    }

    pub(super) fn take_changed(&mut self) -> Vec<(String, Option<Arc<T>>)> {
        let with_value = |key: String| {
            let value = self.entries.get(&key).and_then(|entry| entry.value.clone());
            (key, value)
        };
        std::mem::take(&mut self.changed).into_iter().map(with_value).collect()
    }

    /// Whether the objects in the scope of a listing are those that it showed, or later ones.
    ///
    /// A watch shows changes in order. So it first comes to exactly the objects of the listing, and leaves them only with a change
    /// whose version is after the listing.
    pub(super) fn has_reached(&self, listing: &VersionListing) -> bool {
        if self.position.zip(listing.version.parse::<u128>().ok()).is_some_and(|(own, read)| own >= read) {
            return true;
        }
        let own = match &listing.scope {
            ListScope::All => self.entries.range::<String, _>(..),
            // `0` follows `/` in ASCII.
            ListScope::Namespace(name) => self.entries.range(format!("{name}/")..format!("{name}0")),
            ListScope::Name(name) => self.entries.range(name.clone()..=name.clone()),
        };
        self.is_complete && own.map(|(key, entry)| (key, &entry.version)).eq(&listing.versions)
    }
}
