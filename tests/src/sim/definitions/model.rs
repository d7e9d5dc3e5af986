//! The reference model: every change that was made, and the changes that its author knowingly replaced.
//!
//! It treats version ids as opaque names, and reads neither the ranks nor the histories by which the store decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routing::definitions::{Definitions, Edit, Entry, Register};
use overlay_wire::definition::{Key, Kind, VersionId};

use crate::sim::violation::Broken;

/// The cases that are counted, to show what a run has covered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Case {
    Acknowledged,
    Retried,
    DiskFull,
    Interrupted,
    Unreached,
    Accepted,
    Restored,
    Destroyed,
    Stranded,
    LateArrival,
    RestartOnTrial,
}

impl Case {
    pub(crate) const ALL: [Self; 11] = [
        Self::Acknowledged,
        Self::Retried,
        Self::DiskFull,
        Self::Interrupted,
        Self::Unreached,
        Self::Accepted,
        Self::Restored,
        Self::Destroyed,
        Self::Stranded,
        Self::LateArrival,
        Self::RestartOnTrial,
    ];

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Acknowledged => "commands acknowledged",
            Self::Retried => "retries after a concurrent change",
            Self::DiskFull => "commands refused by a full disk",
            Self::Interrupted => "commands ended by a crash",
            Self::Unreached => "commands that named hosts without the change",
            Self::Accepted => "commands that accepted losses",
            Self::Restored => "commands that restored a loss",
            Self::Destroyed => "changes gone with every disk that confirmed them",
            Self::Stranded => "versions of a revoked author named as local",
            Self::LateArrival => "hosts that first heard of a trial after its end",
            Self::RestartOnTrial => "restarts during a trial, with a clock that went back",
        }
    }
}

pub(super) struct Change {
    pub(super) entry: Arc<Entry>,
    /// The changes that it was built upon, or whose loss it accepts, directly or not.
    pub(super) replaces: BTreeSet<VersionId>,
    pub(super) is_acceptance: bool,
    /// The hosts that have saved it, according to its command. It is empty unless the command was acknowledged.
    pub(super) confirmed_by: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct Model {
    pub(super) changes: BTreeMap<VersionId, Change>,
    pub(crate) cases: Vec<Case>,
}

impl Model {
    /// Notes the version that an author has made of an edit while it had the definitions `known`.
    pub(super) fn note_signed(&mut self, edit: &Edit, entry: &Arc<Entry>, known: &Definitions, now_ms: u64) {
        let mut parents = Vec::new();
        match edit {
            Edit::Dismiss { version, .. } => parents.push(*version),
            Edit::Write { key, content, .. } => {
                for other in versions_of(known, key) {
                    let is_restored = content.trial.is_none() && other.text_at(now_ms) == content.text.as_deref();
                    let stays_lost = self.is_lost(other, known, now_ms) || self.is_lost(other, known, u64::MAX);
                    if is_restored || !stays_lost {
                        parents.push(other.id());
                    }
                }
            }
        }

        let ancestors = parents.iter().flat_map(|parent| &self.changes[parent].replaces);
        let change = Change {
            entry: Arc::clone(entry),
            replaces: ancestors.chain(&parents).copied().collect(),
            is_acceptance: matches!(edit, Edit::Dismiss { .. }),
            confirmed_by: Vec::new(),
        };
        self.changes.insert(entry.id(), change);
    }

    /// Whether definitions have a version, or one that has knowingly replaced it.
    pub(super) fn includes(&self, definitions: &Definitions, entry: &Entry) -> bool {
        versions_of(definitions, entry.key()).iter().any(|held| held.id() == entry.id() || self.replaces(held, entry))
    }

    /// Checks a step of a host's definitions (S19, S21, S27).
    pub(super) fn check_step(&self, before: &Definitions, after: &Definitions, now_ms: u64) -> Result<(), Broken> {
        let named: BTreeSet<VersionId> = after.lost(now_ms).map(|entry| entry.id()).collect();
        for entry in all_versions(after) {
            let version = entry.version();
            if self.changes.get(&entry.id()).is_none_or(|change| change.entry.version() != version) {
                return Err(("S19", format!("holds the forged {version:?}")));
            }
            if self.is_replaced(entry, after) && after.current(entry.key()) == Some(entry) {
                return Err(("S19", format!("has brought back {version:?}")));
            }

            match (self.is_lost(entry, after, now_ms), named.contains(&entry.id())) {
                (true, false) => return Err(("S21", format!("does not name the loss of {version:?}"))),
                (false, true) => return Err(("S21", format!("names the false loss of {version:?}"))),
                _ => {}
            }
        }

        // No clock reads zero, so these trials have been ended for good.
        let lapsed: BTreeSet<u64> =
            all_versions(before).filter(|entry| entry.has_lapsed(0)).filter_map(|entry| entry.trial_id()).collect();
        let mut running = all_versions(after).filter(|entry| entry.trial_end_ms(0).is_some());
        if let Some(entry) = running.find(|entry| entry.trial_id().is_some_and(|id| lapsed.contains(&id))) {
            return Err(("S27", format!("tries {:?} again", entry.version())));
        }

        if let Some(dropped) = all_versions(before).find(|entry| !self.includes(after, entry)) {
            return Err(("S19", format!("has given up {:?}", dropped.version())));
        }
        Ok(())
    }

    fn is_lost(&self, entry: &Entry, definitions: &Definitions, now_ms: u64) -> bool {
        entry.text_at(now_ms) != definitions.text(entry.key(), now_ms)
            && !self.changes[&entry.id()].is_acceptance
            && !self.is_replaced(entry, definitions)
    }

    fn is_replaced(&self, entry: &Entry, definitions: &Definitions) -> bool {
        versions_of(definitions, entry.key()).iter().any(|other| self.replaces(other, entry))
    }

    fn replaces(&self, newer: &Entry, older: &Entry) -> bool {
        self.changes.get(&newer.id()).is_some_and(|change| change.replaces.contains(&older.id()))
    }
}

/// Returns the versions in force, including removals.
pub(super) fn current_versions(definitions: &Definitions) -> impl Iterator<Item = &Arc<Entry>> {
    Kind::ALL.into_iter().flat_map(|kind| definitions.of_kind(kind))
}

pub(super) fn all_versions(definitions: &Definitions) -> impl Iterator<Item = &Arc<Entry>> {
    current_versions(definitions).flat_map(|current| versions_of(definitions, current.key()))
}

fn versions_of<'a>(definitions: &'a Definitions, key: &Key) -> &'a [Arc<Entry>] {
    definitions.register(key).map_or(&[], Register::entries)
}
