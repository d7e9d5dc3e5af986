//! Makes new versions: from an administrator's edits, and from the formats of older releases.

use std::collections::BTreeMap;

use overlay_wire::definition::{Author, Branch, Content, Key, Kind, MAX_BRANCHES, Version, VersionId};
use overlay_wire::gossip::services::{next_definition_time, takes_effect_in};
use rand_core::RngCore;

use super::Definitions;
use super::entry::Entry;

/// The most keys whose branch is remembered. Forgetting a branch only makes the key's history one longer.
const MAX_OPEN_BRANCHES: usize = 4096;

/// A change to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Edit {
    /// Replaces or removes a definition.
    Write {
        /// The definition.
        key: Key,
        /// The version that the change was made from; `None` if the key had none.
        base: Option<VersionId>,
        /// The new text, and its trial.
        content: Content,
    },
    /// Accepts the loss of an overwritten version.
    Dismiss {
        /// The definition.
        key: Key,
        /// The overwritten version.
        version: VersionId,
    },
}

impl Edit {
    /// Returns the definition that it concerns.
    #[must_use]
    pub fn key(&self) -> &Key {
        match self {
            Self::Write { key, .. } | Self::Dismiss { key, .. } => key,
        }
    }
}

/// The reason why edits were refused. Nothing has changed then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// This host lacks the right for that kind.
    #[error("this host may not change {0}")]
    NoRight(Key),
    /// The edit was made from another version than the one in force.
    #[error("{0} was changed meanwhile")]
    Stale(Key),
    /// The name or the text is beyond its limit.
    #[error("{0} is too large")]
    TooLarge(Key),
    /// The store has no room.
    #[error("all definitions together may take {} MiB", max_bytes >> 20)]
    Full {
        /// The limit.
        max_bytes: usize,
    },
}

/// A version from the records or files of an older release. The caller has checked its text and its publisher's right.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Import {
    /// The definition.
    pub key: Key,
    /// The policy's revision, or else the version's timestamp in Unix milliseconds.
    pub rank: u64,
    /// The text, and its trial.
    pub content: Content,
    /// Its author, or else the host that had it.
    pub author: Author,
}

impl Import {
    /// Whether it is dated so far ahead that it does not count yet. It has to be imported again later.
    #[must_use]
    pub fn is_early(&self, now_ms: u64) -> bool {
        self.key.kind != Kind::POLICY && !takes_effect_in(self.rank, now_ms).is_zero()
    }

    /// Returns the entry to store, unless the store knows better.
    pub(super) fn into_entry(self, known: &Definitions, now_ms: u64) -> Option<Entry> {
        let Self { key, rank, content, author } = self;
        let at_ms = if key.kind == Kind::POLICY { now_ms } else { rank };

        let is_news = match known.current(&key).map(|entry| entry.version()) {
            // Older hosts repeat what they were told, and some of their formats cannot express a trial.
            Some(current) if current.content.trial.is_some() && !key.kind.is_http() => {
                rank > current.rank.saturating_add(1)
            }
            Some(current) => (rank, &content) > (current.rank, &current.content),
            // Its removal may have been forgotten.
            None => at_ms >= known.horizon_ms(),
        };

        let version = Version {
            key,
            rank,
            content,
            history: Vec::new(),
            imported_rank: rank,
            is_dismissed: false,
            at_ms,
            author,
        };
        (is_news && version.is_well_formed()).then(|| Entry::new(version, None))
    }
}

/// Turns edits into versions, and remembers the branches that this run may continue.
#[derive(Debug, Default)]
pub(crate) struct Editor {
    open_branches: BTreeMap<Key, Branch>,
}

impl Editor {
    pub(crate) fn version_for(
        &mut self,
        edit: Edit,
        known: &Definitions,
        author: Author,
        now_ms: u64,
        rng: &mut impl RngCore,
    ) -> Result<Version, EditError> {
        let mut version = match edit {
            Edit::Write { key, base, content } => {
                if known.current(&key).map(|entry| entry.id()) != base {
                    return Err(EditError::Stale(key));
                }
                successor(key, content, known, author, now_ms)
            }
            Edit::Dismiss { key, version } => {
                let mut overwritten = known.entries_of(&key).iter().skip(1);
                let lost = overwritten.find(|entry| entry.id() == version).ok_or(EditError::Stale(key))?;
                Version { is_dismissed: true, ..lost.version().clone() }
            }
        };

        self.extend_history(&mut version, rng);
        if version.is_well_formed() { Ok(version) } else { Err(EditError::TooLarge(version.key)) }
    }

    fn extend_history(&mut self, version: &mut Version, rng: &mut impl RngCore) {
        let branch = match self.open_branches.get(&version.key) {
            Some(last) if version.history.contains(last) => Branch { length: last.length.saturating_add(1), ..*last },
            _ => Branch { id: rng.next_u64(), length: 1 },
        };
        push_branch(&mut version.history, branch);

        // A version from a forgotten branch is reported as lost if it ever returns, which errs on the safe side.
        let surplus = version.history.len().saturating_sub(MAX_BRANCHES);
        version.history.drain(..surplus);

        if self.open_branches.len() >= MAX_OPEN_BRANCHES {
            self.open_branches.clear();
        }
        self.open_branches.insert(version.key.clone(), branch);
    }
}

/// Returns a version that replaces all versions of its key, except those that stay lost. Its own branch is still missing.
fn successor(key: Key, content: Content, known: &Definitions, author: Author, now_ms: u64) -> Version {
    // A version that only equals the text on trial is lost unless the trial is confirmed.
    let lost =
        known.register(&key).into_iter().flat_map(|register| register.lost(now_ms).chain(register.lost(u64::MAX)));
    let is_restored = |entry: &Entry| content.trial.is_none() && entry.text_at(now_ms) == content.text.as_deref();
    let still_lost: Vec<VersionId> = lost.filter(|entry| !is_restored(entry)).map(|entry| entry.id()).collect();
    let replaced = known.entries_of(&key).iter().rev().filter(|entry| !still_lost.contains(&entry.id()));
    let parents: Vec<&Version> = replaced.map(|entry| entry.version()).collect();

    // The parents' own branches come last, where they are safe from being forgotten.
    let mut history = Vec::new();
    let inherited = parents.iter().flat_map(|parent| &parent.history);
    for branch in inherited.chain(parents.iter().filter_map(|parent| parent.history.last())) {
        push_branch(&mut history, *branch);
    }

    let current = known.current(&key);
    let at_ms = next_definition_time(current.map_or(0, |entry| entry.plain_timestamp(u64::MAX)), now_ms);
    let next_rank = current.map_or(0, |entry| entry.version().rank).saturating_add(1);
    let rank = if key.kind == Kind::POLICY { next_rank } else { next_rank.max(at_ms) };
    let imported_rank = parents.iter().map(|parent| parent.imported_rank).max().unwrap_or(0);

    Version { key, rank, content, history, imported_rank, is_dismissed: false, at_ms, author }
}

/// Moves a branch to the end of a history, with the greater of the two lengths.
fn push_branch(history: &mut Vec<Branch>, mut branch: Branch) {
    if let Some(index) = history.iter().position(|known| known.id == branch.id) {
        branch.length = branch.length.max(history.remove(index).length);
    }
    history.push(branch);
}
