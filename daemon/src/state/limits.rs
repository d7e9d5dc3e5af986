//! Rate limits set by the command line and by plugins. They are saved on disk and removed with their container.

use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::{LimitInfo, LimitRate};
use overlay_dataplane::{DirectionRate, RateTable, SharedLimit};
use overlay_wire::{PeerIndex, Prefix};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::storage::{StateDir, StateFileError, TwoSlotFile};

/// The most limits per host.
pub(crate) const MAX_LIMITS: usize = 4096;
const FILE: &str = "limits";
const VERSION: u16 = 1;

/// The traffic that a limit applies to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum LimitTarget {
    /// A container, identified by its lease because names can be reused.
    Container {
        /// The lease's number.
        lease: u64,
        /// Its addresses.
        prefixes: Vec<Prefix>,
    },
    /// Addresses.
    Prefix(Prefix),
    /// A peer, by its name.
    Peer(String),
}

/// The stored form of a limit.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct SavedLimit {
    selector: String,
    target: LimitTarget,
    from: LimitRate,
    to: LimitRate,
}

#[derive(Debug)]
struct LimitEntry {
    saved: SavedLimit,
    limit: Arc<SharedLimit>,
}

impl LimitEntry {
    fn new(saved: SavedLimit) -> Self {
        let limit = SharedLimit::new(&saved.selector, rate(saved.from), rate(saved.to), Instant::now());
        Self { limit: Arc::new(limit), saved }
    }
}

fn rate(rate: LimitRate) -> DirectionRate {
    DirectionRate { bits: rate.bits, burst: rate.burst, packets: rate.packets }
}

/// The rate limits of this host.
#[derive(Debug)]
pub(crate) struct LimitStore {
    entries: Mutex<Vec<LimitEntry>>,
    file: Mutex<TwoSlotFile>,
}

impl LimitStore {
    /// Loads the saved limits.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateFileError> {
        let (file, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let saved: Vec<SavedLimit> = match loaded {
            None => Vec::new(),
            // An unreadable entry must not stop packets, so they pass without that limit.
            Some(loaded) => serde_json::from_slice(&loaded.payload).unwrap_or_else(|error| {
                tracing::error!(cause = %error, "the limits that were kept cannot be read; set them again");
                Vec::new()
            }),
        };
        let entries = saved.into_iter().take(MAX_LIMITS).map(LimitEntry::new).collect();
        Ok(Self { entries: Mutex::new(entries), file: Mutex::new(file) })
    }

    /// Builds the packet path's table; token buckets keep their state. `peer` finds a peer by name.
    pub(crate) fn table(&self, peer: impl Fn(&str) -> Option<PeerIndex>) -> RateTable {
        let entries = self.entries.lock();
        let limits = entries.iter().map(|entry| {
            let limit = Arc::clone(&entry.limit);
            match &entry.saved.target {
                LimitTarget::Container { prefixes, .. } => (limit, prefixes.clone(), None),
                LimitTarget::Prefix(prefix) => (limit, vec![*prefix], None),
                LimitTarget::Peer(name) => (limit, Vec::new(), peer(name)),
            }
        });
        RateTable::build(limits.collect())
    }

    /// Sets and saves a limit; a direction that is `None` is unchanged. Returns whether anything changed, or `None` if
    /// there are too many limits.
    ///
    /// # Errors
    /// When it cannot be saved; then it is not active either.
    pub(crate) fn set(
        &self,
        selector: &str,
        target: LimitTarget,
        from: Option<LimitRate>,
        to: Option<LimitRate>,
    ) -> Result<Option<bool>, StateFileError> {
        let mut entries = self.entries.lock();
        let known = entries.iter().position(|entry| entry.saved.selector == selector && entry.saved.target == target);
        let before = known.map(|at| (entries[at].saved.from, entries[at].saved.to)).unwrap_or_default();
        let saved = SavedLimit {
            selector: selector.to_owned(),
            target,
            from: from.unwrap_or(before.0),
            to: to.unwrap_or(before.1),
        };
        if known.is_some_and(|at| entries[at].saved == saved) {
            return Ok(Some(false));
        }
        if known.is_none() && entries.len() >= MAX_LIMITS {
            return Ok(None);
        }
        // A selector has one target, so an older container of the same name is gone.
        let others = entries.iter().map(|entry| &entry.saved).filter(|other| other.selector != selector);
        let next: Vec<SavedLimit> = others.cloned().chain([saved.clone()]).collect();
        self.store(&next)?;
        entries.retain(|entry| entry.saved.selector != selector);
        entries.push(LimitEntry::new(saved));
        Ok(Some(true))
    }

    /// Removes a limit, and returns whether it existed.
    ///
    /// # Errors
    /// When that cannot be saved; then it stays.
    pub(crate) fn remove(&self, selector: &str) -> Result<bool, StateFileError> {
        self.retain(|saved| saved.selector != selector)
    }

    /// Removes the limits of containers that are gone, and returns whether there were any.
    ///
    /// # Errors
    /// When that cannot be saved; then they stay.
    pub(crate) fn prune(&self, is_live: impl Fn(u64) -> bool) -> Result<bool, StateFileError> {
        self.retain(|saved| match saved.target {
            LimitTarget::Container { lease, .. } => is_live(lease),
            LimitTarget::Prefix(_) | LimitTarget::Peer(_) => true,
        })
    }

    fn retain(&self, stays: impl Fn(&SavedLimit) -> bool) -> Result<bool, StateFileError> {
        let mut entries = self.entries.lock();
        let next: Vec<SavedLimit> =
            entries.iter().map(|entry| &entry.saved).filter(|saved| stays(saved)).cloned().collect();
        if next.len() == entries.len() {
            return Ok(false);
        }
        self.store(&next)?;
        entries.retain(|entry| stays(&entry.saved));
        Ok(true)
    }

    fn store(&self, saved: &[SavedLimit]) -> Result<(), StateFileError> {
        let text = serde_json::to_vec(saved).expect("limits are plain values");
        self.file.lock().store(&text)
    }

    /// Lists the limits for display.
    pub(crate) fn list(&self) -> Vec<LimitInfo> {
        let shown = |entry: &LimitEntry| {
            let SavedLimit { selector, target, from, to } = entry.saved.clone();
            let (kind, prefixes) = match target {
                LimitTarget::Container { prefixes, .. } => ("container", prefixes),
                LimitTarget::Prefix(prefix) => ("prefix", vec![prefix]),
                LimitTarget::Peer(_) => ("peer", Vec::new()),
            };
            let (dropped_from, dropped_to) = entry.limit.dropped();
            LimitInfo { selector, kind: kind.to_owned(), prefixes, from, to, dropped_from, dropped_to }
        };
        let mut limits: Vec<LimitInfo> = self.entries.lock().iter().map(shown).collect();
        limits.sort_by(|a, b| a.selector.cmp(&b.selector));
        limits
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn directory() -> (tempfile::TempDir, Arc<StateDir>) {
        let place = tempfile::tempdir().expect("a directory");
        let directory = Arc::new(StateDir::open(place.path()).expect("a state directory"));
        (place, directory)
    }

    fn bits(bits: u64) -> LimitRate {
        LimitRate { bits: Some(bits), ..LimitRate::default() }
    }

    #[test]
    fn limits_outlive_a_restart_and_directions_are_set_apart() {
        let (_place, directory) = directory();
        let limits = LimitStore::open(&directory).expect("limits");
        let target = LimitTarget::Prefix("10.42.1.5/32".parse().expect("a prefix"));
        assert_eq!(limits.set("10.42.1.5", target.clone(), Some(bits(1000)), None).expect("kept"), Some(true));
        assert_eq!(limits.set("10.42.1.5", target.clone(), None, Some(bits(2000))).expect("kept"), Some(true));
        assert_eq!(limits.set("10.42.1.5", target, None, Some(bits(2000))).expect("kept"), Some(false));
        let before = limits.list();
        assert_eq!((before[0].from, before[0].to), (bits(1000), bits(2000)));
        drop(limits);
        let limits = LimitStore::open(&directory).expect("limits");
        assert_eq!(limits.list(), before);
        assert_eq!(limits.table(|_| None).limits().len(), 1);
        assert!(limits.remove("10.42.1.5").expect("kept"));
        assert!(!limits.remove("10.42.1.5").expect("kept"));
        assert_eq!(LimitStore::open(&directory).expect("limits").list(), []);
    }

    #[test]
    fn limit_goes_with_its_container_and_not_to_the_next_of_the_name() {
        let (_place, directory) = directory();
        let limits = LimitStore::open(&directory).expect("limits");
        let target =
            |lease| LimitTarget::Container { lease, prefixes: vec!["10.42.1.5/32".parse().expect("a prefix")] };
        limits.set("web", target(1), Some(bits(1000)), Some(bits(1000))).expect("kept");
        limits.set("web", target(2), Some(bits(2000)), None).expect("kept");
        let shown = limits.list();
        assert_eq!(shown.len(), 1);
        assert_eq!((shown[0].from, shown[0].to), (bits(2000), LimitRate::default()), "nothing is left of the first");
        assert!(limits.prune(|_| false).expect("kept"));
        assert_eq!(limits.list(), []);
    }

    #[test]
    fn limit_after_the_4096th_is_refused_and_the_others_can_still_change() {
        let (_place, directory) = directory();
        let limits = LimitStore::open(&directory).expect("limits");
        // `set` would write the whole file for each of them.
        limits.entries.lock().extend((1..4096).map(|number| {
            let name = format!("h{number}");
            LimitEntry::new(SavedLimit {
                selector: name.clone(),
                target: LimitTarget::Peer(name),
                from: bits(1000),
                to: bits(1000),
            })
        }));
        let set =
            |name: &str| limits.set(name, LimitTarget::Peer(name.to_owned()), Some(bits(2000)), None).expect("kept");
        assert_eq!(["h4096", "h4097", "h1"].map(set), [Some(true), None, Some(true)]);
        assert_eq!(limits.list().len(), 4096);
    }
}
