//! Makes new versions from an administrator's edits.
//!
//! `history` explains branches and marks, and `entry` explains lasting versions and a trial's base.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_wire::definition::{
    Content, DefinitionId, DefinitionKind, DefinitionVersion, TrialId, VersionAuthor, VersionBranch, VersionId,
};
use overlay_wire::gossip::services::next_definition_time;
use rand_chacha::ChaCha20Rng;
use rand_core::{Rng, SeedableRng as _};

use super::Definitions;
use super::entry::{DefinitionEntry, has_trial};
use super::history::{self, TrialStage};
use super::register::VersionRegister;

/// The most keys whose branch is remembered. Forgetting a branch only makes the key's history one longer.
const MAX_OPEN_BRANCHES: usize = 4096;

/// A change to the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DefinitionEdit {
    /// Replaces or removes a definition.
    Write {
        /// The definition.
        key: DefinitionId,
        /// The version that the change was made from; `None` if the key had none.
        base: Option<VersionId>,
        /// The new text, and its trial.
        content: Content,
    },
    /// Accepts the loss of an overwritten version.
    Dismiss {
        /// The definition.
        key: DefinitionId,
        /// The overwritten version.
        version: VersionId,
    },
    /// Ends one trial of a definition. Later trials of it run on.
    EndTrial {
        /// The definition.
        key: DefinitionId,
        /// The version on trial.
        version: VersionId,
        /// The outcome.
        verdict: TrialVerdict,
        /// The text that the outcome leaves, without a trial.
        content: Content,
    },
}

/// The outcome of a trial.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrialVerdict {
    /// The changes stay.
    Confirm,
    /// They are taken back.
    Rollback,
}

impl DefinitionEdit {
    /// Returns the definition that it concerns.
    #[must_use]
    pub fn key(&self) -> &DefinitionId {
        match self {
            Self::Write { key, .. } | Self::Dismiss { key, .. } | Self::EndTrial { key, .. } => key,
        }
    }

    /// Returns the content that it writes.
    #[must_use]
    pub fn content(&self) -> Option<&Content> {
        match self {
            Self::Write { content, .. } | Self::EndTrial { content, .. } => Some(content),
            Self::Dismiss { .. } => None,
        }
    }
}

/// The reason why edits were refused. Nothing has changed then.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// This host lacks the right for that kind.
    #[error("this host may not change {0}")]
    NoRight(DefinitionId),
    /// The edit was made from another version than the active one.
    #[error("{0} was changed in the meantime")]
    Stale(DefinitionId),
    /// The name or the text is beyond its limit.
    #[error("{0} is too large")]
    TooLarge(DefinitionId),
    /// The store is full.
    #[error("all definitions together may take {} MiB", max_bytes >> 20)]
    Full {
        /// The limit.
        max_bytes: usize,
    },
}

impl Definitions {
    /// Returns the definitions as they would be after these edits. The new versions are unsigned, and only for looking ahead.
    ///
    /// # Errors
    /// When the store would refuse an edit.
    pub fn after(&self, edits: Vec<DefinitionEdit>, author: &VersionAuthor, now_ms: u64) -> Result<Self, EditError> {
        let mut rng = ChaCha20Rng::seed_from_u64(now_ms);
        let mut after = self.clone();

        for version in DefinitionEditor::default().versions_for(edits, self, author, now_ms, &mut rng)? {
            let key = version.key.clone();
            let mut candidates = after.entries_of(&key).to_vec();
            candidates.push(Arc::new(DefinitionEntry::new(version, None)));
            after.set(&key, VersionRegister::merge(candidates, |_| true));
        }
        Ok(after)
    }
}

/// Turns edits into versions, and remembers the branches that this run may continue.
#[derive(Debug, Default)]
pub(crate) struct DefinitionEditor {
    open_branches: BTreeMap<DefinitionId, VersionBranch>,
}

impl DefinitionEditor {
    /// Makes the versions of one command. Those on trial share a new trial.
    pub(crate) fn versions_for(
        &mut self,
        edits: Vec<DefinitionEdit>,
        known: &Definitions,
        author: &VersionAuthor,
        now_ms: u64,
        rng: &mut impl Rng,
    ) -> Result<Vec<DefinitionVersion>, EditError> {
        let trial = TrialId(rng.next_u32().max(1));
        let mut versions = Vec::new();

        for edit in edits {
            let DraftVersion { mut version, marked_rank, trial_branch } =
                DraftVersion::new(edit, known, author, trial, now_ms)?;
            let own = trial_branch.unwrap_or_else(|| self.next_step(&version, rng));
            history::finish(&mut version.history, marked_rank, own);

            if !version.is_well_formed() {
                return Err(EditError::TooLarge(version.key));
            }
            versions.push(version);
        }
        Ok(versions)
    }

    fn next_step(&mut self, version: &DefinitionVersion, rng: &mut impl Rng) -> VersionBranch {
        // The dismissal of a trial must go on naming its base, which a further step on the base's branch would erase.
        let stands_for_base = has_trial(&version.key, &version.content);
        let branch = match self.open_branches.get(&version.key).filter(|_| !stands_for_base) {
            Some(last) if version.history.contains(last) => {
                VersionBranch { length: last.length.saturating_add(1), ..*last }
            }
            _ => VersionBranch { id: rng.next_u64(), length: 1 },
        };

        if self.open_branches.len() >= MAX_OPEN_BRANCHES {
            self.open_branches.clear();
        }
        self.open_branches.insert(version.key.clone(), branch);
        branch
    }
}

/// A version whose history still lacks its own branch.
struct DraftVersion {
    version: DefinitionVersion,
    /// The rank at which it counts in the end, unless that is its own.
    marked_rank: Option<u64>,
    /// Its own branch, unless it takes a step on its author's.
    trial_branch: Option<VersionBranch>,
}

impl DraftVersion {
    fn new(
        edit: DefinitionEdit,
        known: &Definitions,
        author: &VersionAuthor,
        trial: TrialId,
        now_ms: u64,
    ) -> Result<Self, EditError> {
        let key = edit.key().clone();
        let register = known.register(&key);
        let current = register.map(|register| &**register.current());
        let find = |id: VersionId| {
            let entry = known.entries_of(&key).iter().find(|entry| entry.id() == id);
            register.zip(entry).ok_or_else(|| EditError::Stale(key.clone()))
        };
        let follow = |content: Content| successor(key.clone(), content, register, author.clone(), now_ms);

        match edit {
            DefinitionEdit::Write { base, .. } if current.map(DefinitionEntry::id) != base => {
                Err(EditError::Stale(key))
            }
            DefinitionEdit::Write { content, .. } if has_trial(&key, &content) => {
                Ok(Self::trial(follow(content), register, trial, now_ms))
            }
            DefinitionEdit::Write { content, .. } => Ok(Self::lasting(follow(content), register.zip(current), now_ms)),
            DefinitionEdit::EndTrial { version, verdict, content, .. } => {
                let (register, tried) = find(version)?;
                Ok(match verdict {
                    TrialVerdict::Confirm => Self::lasting(follow(content), Some((register, tried)), now_ms),
                    TrialVerdict::Rollback => Self::rollback(follow(content), tried),
                })
            }
            DefinitionEdit::Dismiss { version, .. } if current.map(DefinitionEntry::id) == Some(version) => {
                Err(EditError::Stale(key))
            }
            DefinitionEdit::Dismiss { version, .. } => Ok(Self::dismissal(find(version)?.1)),
        }
    }

    /// Replaces one version and all those behind it, except those that stay lost.
    ///
    /// If others are ahead of that version, this one takes its place behind them.
    fn lasting(
        mut version: DefinitionVersion,
        replaced: Option<(&VersionRegister, &DefinitionEntry)>,
        now_ms: u64,
    ) -> Self {
        let Some((register, replaced)) = replaced else {
            return Self { version, marked_rank: None, trial_branch: None };
        };
        let place = register.entries().iter().position(|entry| entry.id() == replaced.id()).unwrap_or(0);
        let (ahead, behind) = register.entries().split_at(place);

        let new_text = version.content.text.clone();
        for parent in behind.iter().rev().filter(|it| !register.stays_lost(it, replaced, new_text.as_deref(), now_ms)) {
            let stage = if parent.is_running(now_ms) { TrialStage::Kept } else { TrialStage::TakenBack };
            inherit_history(&mut version, parent, stage);
        }

        // The parents also name trials that they have merely seen running. This version must not end those, since their bases may be lost.
        version.history.retain(|branch| TrialStage::of(*branch) != Some(TrialStage::Running));

        let covering = ahead.iter().filter(|entry| entry.is_running(now_ms));
        history::inherit(&mut version.history, covering.filter_map(|entry| entry.trial_branch()));
        Self { version, marked_rank: (place > 0).then_some(replaced.version().rank), trial_branch: None }
    }

    /// Begins a trial on the base of the active version. Other trials on that base run on beneath it.
    fn trial(mut version: DefinitionVersion, register: Option<&VersionRegister>, id: TrialId, now_ms: u64) -> Self {
        let trial_branch = Some(TrialStage::Running.branch(id));
        let Some(register) = register else { return Self { version, marked_rank: Some(0), trial_branch } };
        let current = register.current();

        // A trial that has covered a confirmation is not marked as over, so that this one is seen to cover that too.
        let covering: Vec<u64> =
            register.entries().iter().flat_map(|it| it.covering_trials()).map(|it| it.id).collect();
        let has_covered = |entry: &DefinitionEntry| entry.trial_branch().is_some_and(|own| covering.contains(&own.id));

        let others =
            register.entries()[1..].iter().rev().filter(|entry| entry.is_running(now_ms) || !has_covered(entry));
        for parent in others.filter(|entry| entry.is_provisional() && current.includes_base_of(entry)).chain([current])
        {
            let stage = if parent.is_running(now_ms) { TrialStage::Running } else { TrialStage::TakenBack };
            inherit_history(&mut version, parent, stage);
        }
        add_text_mark(&mut version, current);
        Self { version, marked_rank: Some(current.lasting_rank()), trial_branch }
    }

    /// Replaces a trial by a version that stands for the same base.
    fn rollback(mut version: DefinitionVersion, tried: &DefinitionEntry) -> Self {
        inherit_history(&mut version, tried, TrialStage::TakenBack);
        add_text_mark(&mut version, tried);
        let trial_branch = tried.trial_name().map(|id| TrialStage::TakenBack.branch(id));
        Self { version, marked_rank: Some(tried.lasting_rank()), trial_branch }
    }

    fn dismissal(lost: &DefinitionEntry) -> Self {
        let mut version = DefinitionVersion { is_dismissed: true, history: Vec::new(), ..lost.version().clone() };
        inherit_history(&mut version, lost, TrialStage::TakenBack);
        Self { version, marked_rank: lost.has_rank_mark().then(|| lost.lasting_rank()), trial_branch: None }
    }
}

/// Returns a version without a history that outranks all versions of its key.
fn successor(
    key: DefinitionId,
    content: Content,
    register: Option<&VersionRegister>,
    author: VersionAuthor,
    now_ms: u64,
) -> DefinitionVersion {
    let newest = register.map(VersionRegister::newest);
    let at_ms = next_definition_time(newest.map_or(0, |entry| entry.plain_timestamp(u64::MAX)), now_ms);
    let next_rank = newest.map_or(0, |entry| entry.version().rank).saturating_add(1);
    let rank = if key.kind == DefinitionKind::POLICY { next_rank } else { next_rank.max(at_ms) };

    DefinitionVersion { key, rank, content, history: Vec::new(), imported_rank: 0, is_dismissed: false, at_ms, author }
}

/// Adds a parent's history to a version's. If the parent is a trial, that gets the `stage`.
///
/// The parent's own branches come last, where they are safe from being forgotten, and where a trial's base is looked for.
fn inherit_history(version: &mut DefinitionVersion, parent: &DefinitionEntry, stage: TrialStage) {
    let DefinitionVersion { history: inherited, imported_rank, .. } = parent.version();
    version.imported_rank = version.imported_rank.max(*imported_rank);

    history::inherit(&mut version.history, inherited.iter().copied().chain(parent.lasting_branch()));
    history::inherit(&mut version.history, parent.trial_name().map(|id| stage.branch(id)));
}

/// Gives a version of the policy the text mark of the base for which `parent` stands.
fn add_text_mark(version: &mut DefinitionVersion, parent: &DefinitionEntry) {
    let (first_bytes, _) = parent.tie_breaker(u64::MAX);
    version.history.extend((first_bytes != 0).then_some(VersionBranch { id: first_bytes, length: 0 }));
}
