//! Compares the watches of two controllers by their `resourceVersion`s.
//!
//! A watch that hangs looks like a quiet one. Only a change that the other controller has seen tells them apart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::watch::{CollectionEvent, HasResourceVersion};

/// The position of each watch, by the name of its kind.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(in crate::gateway) struct WatchProgress(BTreeMap<String, WatchPosition>);

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
struct WatchPosition {
    /// The version up to which all changes are known. Lists and bookmarks move it, at different times for each controller.
    reached: Option<u64>,
    /// The version of the last change to an object.
    changed: u64,
    /// The newest object of a list that is not complete yet.
    #[serde(skip)]
    listed: u64,
}

impl WatchProgress {
    pub(in crate::gateway) fn handle_event(&mut self, kind: &str, event: &CollectionEvent<impl HasResourceVersion>) {
        let position = self.0.entry(kind.to_owned()).or_default();
        match event {
            CollectionEvent::Init => position.listed = 0,
            CollectionEvent::InitApply(object) => {
                position.listed = position.listed.max(object.version().parse().unwrap_or(0))
            }
            CollectionEvent::InitDone(version) => {
                position.reached = version.parse().ok();
                position.changed = position.listed;
            }
            CollectionEvent::Apply(object) | CollectionEvent::Delete(object) => {
                position.reached = object.version().parse().ok();
                position.changed = position.reached.unwrap_or(0);
            }
            CollectionEvent::Bookmark(version) => position.reached = version.parse().ok(),
            CollectionEvent::Lost => {}
        }
    }

    /// Forgets a kind whose CRD is gone.
    pub(in crate::gateway) fn remove(&mut self, kind: &str) {
        self.0.remove(kind);
    }

    /// Whether both have seen the same changes.
    pub(in crate::gateway) fn is_in_sync_with(&self, other: &Self) -> bool {
        !self.lacks_change_of(other) && !other.lacks_change_of(self)
    }

    /// Only kinds that both follow count. Controllers with other values or of another release follow other kinds.
    fn lacks_change_of(&self, other: &Self) -> bool {
        other.0.iter().any(|(kind, theirs)| {
            self.0.get(kind).and_then(|ours| ours.reached).is_some_and(|reached| reached < theirs.changed)
        })
    }
}

/// The delay of one controller behind another.
///
/// In a busy cluster some newer change is always on its way, so the two may never be level. The lag is overdue from the time that
/// one target is missed until a later one is reached in time.
#[derive(Debug, Default)]
pub(super) struct WatchLag {
    target: Option<CatchUpTarget>,
    is_overdue: bool,
}

/// The other controller's progress at one moment.
#[derive(Debug)]
struct CatchUpTarget {
    progress: WatchProgress,
    since: Instant,
    is_missed: bool,
}

impl WatchLag {
    pub(super) fn compare(&mut self, own: &WatchProgress, other: &WatchProgress, tolerance: Duration, now: Instant) {
        if !own.lacks_change_of(other) {
            *self = Self::default();
            return;
        }

        if let Some(target) = &mut self.target
            && own.lacks_change_of(&target.progress)
        {
            target.is_missed |= now >= target.since + tolerance;
            self.is_overdue |= target.is_missed;
            return;
        }

        let reached = self.target.replace(CatchUpTarget { progress: other.clone(), since: now, is_missed: false });
        self.is_overdue = reached.is_some_and(|target| target.is_missed);
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue
    }
}
