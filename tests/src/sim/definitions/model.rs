//! The reference model: every change that was made, and the changes that its author knowingly replaced.
//!
//! It treats version ids as opaque names, and does not read the histories by which the store decides. It reads only the ranks of
//! lasting changes, to know which of them would win if there had been no trials.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, TrialVerdict, has_trial};
use overlay_wire::definition::{DefinitionKind, VersionId};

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
    pub(super) entry: Arc<DefinitionEntry>,
    /// The changes that it was built upon, or whose loss it accepts, directly or not.
    pub(super) replaces: BTreeSet<VersionId>,
    pub(super) is_acceptance: bool,
    /// The lasting change that it is, or that it goes back to.
    pub(super) lasting: Option<VersionId>,
    /// The rank at which it counts, if it is a lasting change.
    pub(super) rank: u64,
    /// The trials that were running ahead of the one that it confirms, or beneath it if it is a trial.
    overlaps: BTreeSet<VersionId>,
    /// The trial that it rolls back. Two hosts may do that, and one of their versions is enough.
    rolls_back: Option<VersionId>,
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
    pub(super) fn note_signed(
        &mut self,
        edit: &DefinitionEdit,
        entry: &Arc<DefinitionEntry>,
        known: &Definitions,
        now_ms: u64,
    ) {
        let held = known.entries_of(edit.key());
        let mut change = Change {
            entry: Arc::clone(entry),
            replaces: BTreeSet::new(),
            is_acceptance: false,
            lasting: Some(entry.id()),
            rank: entry.version().rank,
            overlaps: BTreeSet::new(),
            rolls_back: None,
            confirmed_by: Vec::new(),
        };

        let parents = match edit {
            DefinitionEdit::Write { key, content, .. } if has_trial(key, content) => {
                self.note_trial(&mut change, held, now_ms)
            }
            DefinitionEdit::Write { .. } => self.replaced_by(entry, held, 0, now_ms),
            DefinitionEdit::EndTrial { version, verdict: TrialVerdict::Confirm, .. } => {
                let place = held.iter().position(|tried| tried.id() == *version).expect("it was signed");
                if place > 0 {
                    change.rank = self.changes[version].rank;
                    change.overlaps =
                        held[..place].iter().filter(|it| it.is_running(now_ms)).map(|it| it.id()).collect();
                }
                self.replaced_by(entry, held, place, now_ms)
            }
            DefinitionEdit::EndTrial { version, .. } | DefinitionEdit::Dismiss { version, .. } => {
                change.is_acceptance = matches!(edit, DefinitionEdit::Dismiss { .. });
                change.rolls_back = (!change.is_acceptance).then_some(*version);
                change.rank = self.changes[version].rank;
                if self.is_provisional(*version) {
                    change.lasting = self.changes[version].lasting;
                }
                vec![*version]
            }
        };

        let ancestors = parents.iter().flat_map(|parent| &self.changes[parent].replaces);
        change.replaces = ancestors.chain(&parents).copied().collect();
        self.changes.insert(entry.id(), change);
    }

    /// Returns the parents of a trial: its base, and the trials on that base that are over.
    fn note_trial(&self, change: &mut Change, held: &[Arc<DefinitionEntry>], now_ms: u64) -> Vec<VersionId> {
        change.lasting = held.first().and_then(|current| self.changes[&current.id()].lasting);

        let mut parents = Vec::from_iter(change.lasting);
        for (place, other) in held.iter().enumerate() {
            let known = &self.changes[&other.id()];
            let is_on_base = known.lasting.is_none_or(|base| self.is_or_replaces(held[0].id(), base));
            if place > 0 && !(self.is_provisional(other.id()) && is_on_base) {
                continue;
            }

            let tried = known.rolls_back.unwrap_or(other.id());
            let mut confirmations = held.iter().filter(|it| !self.is_provisional(it.id()));
            let has_covered = confirmations.any(|it| self.changes[&it.id()].overlaps.contains(&tried));
            if place > 0 && has_covered && !other.is_running(now_ms) {
                continue;
            }

            change.overlaps.extend(&known.overlaps);
            if other.is_running(now_ms) {
                change.overlaps.insert(other.id());
                parents.extend(&known.replaces);
            } else {
                parents.push(other.id());
            }
        }
        parents
    }

    /// Returns the parents of a lasting change: the version at a place, and those behind it that do not stay lost.
    fn replaced_by(
        &self,
        new: &DefinitionEntry,
        held: &[Arc<DefinitionEntry>],
        place: usize,
        now_ms: u64,
    ) -> Vec<VersionId> {
        let stays_lost = |other: &DefinitionEntry| {
            let text = other.text_at(u64::MAX);
            self.is_hidden(other, &held[place], held, now_ms)
                && text != new.text_at(now_ms)
                && (text != held[place].text_at(now_ms) || text != held[place].text_at(u64::MAX))
        };
        held[place..].iter().filter(|other| !stays_lost(other)).map(|other| other.id()).collect()
    }

    /// Whether definitions have a version, or one that has knowingly replaced it.
    pub(super) fn includes(&self, definitions: &Definitions, entry: &DefinitionEntry) -> bool {
        let rolled_back = self.changes.get(&entry.id()).and_then(|change| change.rolls_back);
        definitions.entries_of(entry.key()).iter().any(|held| {
            let replaced = self.changes.get(&held.id()).map(|change| &change.replaces);
            held.id() == entry.id() || replaced.is_some_and(|ids| ids.contains(&rolled_back.unwrap_or(entry.id())))
        })
    }

    /// Checks a step of a host's definitions (S19, S21, S27, S32).
    pub(super) fn check_step(&self, before: &Definitions, after: &Definitions, now_ms: u64) -> Result<(), Broken> {
        if let Some(forged) = all_versions(after).find(|entry| self.is_forged(entry)) {
            return Err(("S19", format!("holds the forged {:?}", forged.version())));
        }

        let named: BTreeSet<_> = after.lost(now_ms).map(|entry| self.changes[&entry.id()].lasting).collect();
        let lost = all_versions(after).filter(|entry| self.is_lost(entry, after, now_ms));
        let lost: BTreeSet<_> = lost.map(|entry| self.changes[&entry.id()].lasting).collect();
        let describe = |lasting: &Option<VersionId>| lasting.map(|id| self.changes[&id].entry.version());
        if let Some(unnamed) = lost.difference(&named).next() {
            return Err(("S21", format!("does not name the loss of {:?}", describe(unnamed))));
        }
        if let Some(invented) = named.difference(&lost).next() {
            return Err(("S21", format!("names the false loss of {:?}", describe(invented))));
        }

        for current in current_versions(after) {
            if self.is_replaced(current, after) {
                return Err(("S19", format!("has brought back {:?}", current.version())));
            }
            self.check_winner(after.entries_of(current.key()))?;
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

    /// Checks that a change which was taken back counts only as much as its base (S32).
    fn check_winner(&self, held: &[Arc<DefinitionEntry>]) -> Result<(), Broken> {
        let rank = |entry: &DefinitionEntry| match self.changes[&entry.id()].lasting {
            _ if entry.is_running(0) => entry.version().rank,
            lasting => lasting.map_or(0, |id| self.changes[&id].rank),
        };

        let mut rivals = held.iter().filter(|entry| !held.iter().any(|other| self.replaces(other, entry)));
        match rivals.find(|rival| rank(rival) > rank(&held[0])) {
            Some(rival) => Err(("S32", format!("prefers {:?} to {:?}", held[0].version(), rival.version()))),
            None => Ok(()),
        }
    }

    fn is_forged(&self, entry: &DefinitionEntry) -> bool {
        // Two rollbacks of one trial may differ only in their author and time.
        let is_other = |change: &Change| change.rolls_back.is_none() && change.entry.version() != entry.version();
        self.changes.get(&entry.id()).is_none_or(is_other)
    }

    fn is_lost(&self, entry: &DefinitionEntry, definitions: &Definitions, now_ms: u64) -> bool {
        let register = definitions.register(entry.key()).expect("it has the version");
        let winner = register.active_at(now_ms);
        !entry.is_running(now_ms)
            && entry.text_at(now_ms) != winner.text_at(now_ms)
            && self.is_hidden(entry, winner, register.entries(), now_ms)
    }

    /// Whether nobody has knowingly given up the lasting change behind a version, although another has won.
    fn is_hidden(
        &self,
        entry: &DefinitionEntry,
        winner: &DefinitionEntry,
        held: &[Arc<DefinitionEntry>],
        now_ms: u64,
    ) -> bool {
        let change = &self.changes[&entry.id()];
        let Some(lasting) = change.lasting.filter(|_| !change.is_acceptance && entry.id() != winner.id()) else {
            return false;
        };

        let Change { overlaps, replaces, .. } = &self.changes[&winner.id()];
        let is_beneath =
            |trial: &VersionId| *trial == winner.id() || overlaps.contains(trial) && !replaces.contains(trial);
        if !self.is_provisional(entry.id()) && winner.is_running(now_ms) && change.overlaps.iter().any(is_beneath) {
            return false;
        }

        !held.iter().filter(|other| other.id() != entry.id()).any(|other| {
            let theirs = &self.changes[&other.id()];
            let has_moved_on = theirs.lasting != change.lasting || theirs.is_acceptance || other.id() == winner.id();
            self.replaces(other, entry) || has_moved_on && self.is_or_replaces(other.id(), lasting)
        })
    }

    /// Whether a version is a trial, or a rollback, or a copy of one.
    pub(super) fn is_provisional(&self, id: VersionId) -> bool {
        self.changes[&id].lasting != Some(id)
    }

    fn is_or_replaces(&self, newer: VersionId, older: VersionId) -> bool {
        newer == older || self.changes[&newer].replaces.contains(&older)
    }

    fn is_replaced(&self, entry: &DefinitionEntry, definitions: &Definitions) -> bool {
        definitions.entries_of(entry.key()).iter().any(|other| self.replaces(other, entry))
    }

    fn replaces(&self, newer: &DefinitionEntry, older: &DefinitionEntry) -> bool {
        self.changes.get(&newer.id()).is_some_and(|change| change.replaces.contains(&older.id()))
    }
}

/// Returns the active versions, including removals.
pub(super) fn current_versions(definitions: &Definitions) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
    DefinitionKind::ALL.into_iter().flat_map(|kind| definitions.of_kind(kind))
}

pub(super) fn all_versions(definitions: &Definitions) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
    current_versions(definitions).flat_map(|current| definitions.entries_of(current.key()))
}
