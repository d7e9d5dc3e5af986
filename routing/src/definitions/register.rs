//! The versions of one key: a multi-value register whose greatest version is active.
//!
//! A version that was taken back counts only as much as its base. So the result is the same as if its trial had never been.
//! A version is *lost* if a concurrent one has overwritten it, and nobody has accepted that or restored it.

use std::cmp::Reverse;
use std::sync::Arc;

use super::entry::{DefinitionEntry, LAPSED};

/// The most versions of one key. Beyond that the oldest go, beginning with those whose loss was accepted.
const MAX_VERSIONS: usize = 32;

/// The versions of one key, the greatest first. There is at least one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VersionRegister(Vec<Arc<DefinitionEntry>>);

impl VersionRegister {
    /// Returns the active version, which may be a removal.
    #[must_use]
    pub fn current(&self) -> &Arc<DefinitionEntry> {
        &self.0[0]
    }

    /// Returns the version that is active at a time, when more trials may have lapsed than the store has ended.
    #[must_use]
    pub fn active_at(&self, now_ms: u64) -> &Arc<DefinitionEntry> {
        match &self.0[..] {
            [only] => only,
            all => all.iter().max_by_key(|entry| self.sort_key(entry, now_ms)).unwrap_or(self.current()),
        }
    }

    /// Returns the version with the highest rank, which the next one has to exceed. It may have been taken back.
    #[must_use]
    pub fn newest(&self) -> &Arc<DefinitionEntry> {
        self.0.iter().max_by_key(|entry| entry.precedence()).unwrap_or(self.current())
    }

    /// Returns the version that comes into force if the current one is taken back, unless that is its own base.
    #[must_use]
    pub fn covered(&self, now_ms: u64) -> Option<&Arc<DefinitionEntry>> {
        let current = self.current();
        let next = self.0.get(1).filter(|_| current.is_running(now_ms))?;
        (self.sort_key(next, now_ms) > self.sort_key(current, u64::MAX)).then_some(next)
    }

    /// Returns the versions that were overwritten unknowingly, and that nobody has accepted or restored.
    ///
    /// A running trial is never among them. One that was taken back is, if its base is lost.
    pub fn lost(&self, now_ms: u64) -> impl Iterator<Item = &Arc<DefinitionEntry>> {
        let winner = self.active_at(now_ms);
        let is_lost = move |entry: &DefinitionEntry| {
            self.is_hidden_unknowingly_by(entry, winner, now_ms)
                && !entry.is_running(now_ms)
                && entry.text_at(now_ms) != winner.text_at(now_ms)
        };

        // Of several versions that stand for one base, the first speaks for it.
        let lost = self.0.iter().enumerate().filter(move |(place, entry)| {
            let mut earlier = self.0[..*place].iter();
            is_lost(entry) && !earlier.any(|other| other.lasting_branch() == entry.lasting_branch() && is_lost(other))
        });
        lost.map(|(_, entry)| entry)
    }

    /// Returns all versions, the greatest first.
    #[must_use]
    pub fn entries(&self) -> &[Arc<DefinitionEntry>] {
        &self.0
    }

    /// Whether a version outlasts the replacement of one ahead of it by a new text, because it stands for a change that is lost.
    #[must_use]
    pub fn stays_lost(
        &self,
        entry: &DefinitionEntry,
        replaced: &DefinitionEntry,
        new_text: Option<&str>,
        now_ms: u64,
    ) -> bool {
        // A version that only equals the text on trial is lost unless the trial is confirmed.
        let text = entry.text_at(u64::MAX);
        self.is_hidden_unknowingly_by(entry, replaced, now_ms)
            && text != new_text
            && (text != replaced.text_at(now_ms) || text != replaced.text_at(u64::MAX))
    }

    /// Whether `winner` hides a lasting change, `entry` or its base, that nobody has knowingly given up.
    pub(super) fn is_hidden_unknowingly_by(
        &self,
        entry: &DefinitionEntry,
        winner: &DefinitionEntry,
        now_ms: u64,
    ) -> bool {
        let mut others = self.0.iter().filter(|other| other.id() != entry.id());
        if entry.id() == winner.id() || entry.version().is_dismissed || others.clone().any(|it| it.supersedes(entry)) {
            return false;
        }
        if !entry.is_provisional() {
            return !(winner.is_running(now_ms) && was_confirmed_beneath(entry, winner));
        }

        !others.any(|other| {
            let has_moved_on = other.lasting_branch() != entry.lasting_branch() || other.version().is_dismissed;
            other.includes_base_of(entry) && (has_moved_on || other.id() == winner.id())
        })
    }

    /// Returns the key by which the active version is the greatest.
    fn sort_key<'a>(&self, entry: &'a DefinitionEntry, now_ms: u64) -> impl Ord + use<'a> {
        let is_taken_back = entry.is_reverted(now_ms);
        let rank = if entry.is_running(now_ms) {
            entry.version().rank
        } else if is_taken_back && self.has_successor_of_base(entry) {
            // Ranks say the same, except for trials without a rank mark.
            0
        } else {
            entry.lasting_rank()
        };

        // A replaced version is still here if its successor has lost its signature.
        let is_replaced = self.0.iter().any(|other| other.supersedes(entry));
        (!is_replaced, rank, entry.tie_breaker(now_ms), !is_taken_back, entry.precedence())
    }

    fn has_successor_of_base(&self, entry: &DefinitionEntry) -> bool {
        let base = entry.lasting_branch();
        base.is_some() && self.0.iter().any(|other| other.lasting_branch() != base && other.includes_base_of(entry))
    }

    /// Keeps the candidates that no other supersedes.
    ///
    /// A version without a valid signature cannot be passed on. So it does not push out a signed one, which the other members go on
    /// offering.
    pub(super) fn merge(
        mut candidates: Vec<Arc<DefinitionEntry>>,
        is_signed: impl Fn(&DefinitionEntry) -> bool,
    ) -> Option<Self> {
        let signed_at =
            |entry: &DefinitionEntry| (is_signed(entry), entry.signature().map(|signature| signature.at_ms));
        candidates.sort_by(|a, b| b.precedence().cmp(&a.precedence()).then_with(|| signed_at(b).cmp(&signed_at(a))));
        candidates.dedup_by_key(|entry| entry.id());

        // Only a version that stays pushes others out. The imported echo of a version claims to replace more than the version does.
        let mut entries: Vec<Arc<DefinitionEntry>> = Vec::new();
        for candidate in candidates {
            let is_obsolete =
                entries.iter().any(|kept| kept.supersedes(&candidate) && (is_signed(kept) || !is_signed(&candidate)));
            if !is_obsolete {
                entries.push(candidate);
            }
        }

        let unordered = Self(entries);
        let mut ordered: Vec<&Arc<DefinitionEntry>> = unordered.0.iter().collect();
        ordered.sort_by_key(|&entry| Reverse(unordered.sort_key(entry, LAPSED)));
        let mut entries: Vec<Arc<DefinitionEntry>> = ordered.into_iter().cloned().collect();

        while entries.len() > MAX_VERSIONS {
            let dismissed = (1..entries.len()).rfind(|&index| entries[index].version().is_dismissed);
            entries.remove(dismissed.unwrap_or(entries.len() - 1));
        }
        (!entries.is_empty()).then_some(Self(entries))
    }
}

/// Whether a version confirms a trial that `trial` had covered, itself or by way of another trial.
fn was_confirmed_beneath(entry: &DefinitionEntry, trial: &DefinitionEntry) -> bool {
    entry.covering_trials().any(|covering| trial.version().history.contains(&covering))
}
