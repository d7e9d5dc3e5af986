//! Proposed changes, and their review by the code of each kind.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use overlay_control::api::{BaseVersion, ChangeSet, ChangeSource, DefinitionFault, NamedKeys, PruneRequest};
use overlay_control::{ApiError, Code};
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, EditError, TrialVerdict};
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, EntryTrial};

use crate::imported;

/// The length of a trial, in milliseconds.
const TRIAL_MS: RangeInclusive<u64> = 1000..=24 * 3600 * 1000;
const UNCHANGED: &str = "nothing was changed";

/// Changes that are to be made together.
#[derive(Debug, Clone)]
pub struct Proposal {
    /// The active definitions.
    pub current: Definitions,
    /// The new texts in their plain form; `None` for a removal.
    pub changes: BTreeMap<DefinitionId, Option<String>>,
    /// The length of their trial, in milliseconds.
    pub trial_ms: Option<u64>,
    /// The source of the texts.
    pub source: ChangeSource,
    /// The keys that a command names, if it may remove no other guard.
    pub named_keys: Option<NamedKeys>,
    /// The present, in Unix milliseconds.
    pub now_ms: u64,
}

impl Proposal {
    /// Creates the proposal for a request. The bases of its changes are not checked.
    ///
    /// # Errors
    /// When the trial is too short or too long, or a definition is named twice.
    pub fn new(current: Definitions, request: ChangeSet, now_ms: u64) -> Result<Self, ApiError> {
        if request.trial_ms.is_some_and(|trial_ms| !TRIAL_MS.contains(&trial_ms)) {
            let why = "a trial lasts from 1 second to 24 hours";
            return Err(ApiError::new(Code::Invalid, UNCHANGED, why, "give --confirm a duration in that range"));
        }

        let mut changes = BTreeMap::new();
        for change in request.changes {
            if changes.insert(change.key.clone(), change.text).is_some() {
                let why = format!("the request has {} twice", change.key);
                return Err(ApiError::new(Code::Invalid, UNCHANGED, why, "leave one out"));
            }
        }
        let ChangeSet { trial_ms, source, named_keys, .. } = request;
        Ok(Self { current, changes, trial_ms, source, named_keys, now_ms }.with_unique_trial())
    }

    /// Returns the changes of one kind.
    pub fn of_kind(&self, kind: DefinitionKind) -> impl Iterator<Item = (&DefinitionId, Option<&str>)> {
        let changes = self.changes.range(DefinitionId::new(kind, "")..).take_while(move |(key, _)| key.kind == kind);
        changes.map(|(key, text)| (key, text.as_deref()))
    }

    /// Returns the texts of one kind by name, as they would be afterwards.
    #[must_use]
    pub fn outcome(&self, kind: DefinitionKind) -> BTreeMap<&str, &str> {
        let kept = self.current.of_kind(kind).filter(|entry| !self.changes.contains_key(entry.key()));
        let all = kept.map(|entry| (entry.key(), entry.text_at(self.now_ms))).chain(self.of_kind(kind));
        all.filter_map(|(key, text)| Some((key.name.as_str(), text?))).collect()
    }

    /// Returns the active text of a definition, with all that it means.
    #[must_use]
    pub fn current_text(&self, key: &DefinitionId) -> Option<Cow<'_, str>> {
        imported::text_at(&self.current, self.current.current(key)?, self.now_ms)
    }

    /// Lengthens its trial until no stored one has the same end. That end names its timer, and an old one may have lapsed.
    #[must_use]
    pub fn with_unique_trial(mut self) -> Self {
        let is_taken =
            |proposal: &Self, end_ms| proposal.current.entries().any(|entry| entry.trial_id() == Some(end_ms));
        while self.trial_end_ms().is_some_and(|end_ms| is_taken(&self, end_ms)) {
            self.trial_ms = self.trial_ms.map(|trial_ms| trial_ms + 1000);
        }
        self
    }

    /// Returns the end of its trial, which all its changes share. The policy can state only whole seconds.
    #[must_use]
    pub fn trial_end_ms(&self) -> Option<u64> {
        let unit_ms = if self.of_kind(DefinitionKind::POLICY).next().is_some() { 1000 } else { 1 };
        Some(self.now_ms.next_multiple_of(unit_ms) + self.trial_ms?.next_multiple_of(unit_ms))
    }

    /// Returns the edit that stores a text with this proposal's trial, unless that is not a change.
    ///
    /// Writing the text on trial again confirms it, or makes it part of this trial too. A second trial carries the text before both.
    #[must_use]
    pub fn edit(&self, key: &DefinitionId, text: Option<String>) -> Option<DefinitionEdit> {
        let current = self.current.current(key);
        let current_text = self.current_text(key);
        let running = current.and_then(|entry| Some((entry, entry.trial_at(self.now_ms)?)));
        if text.as_deref() == current_text.as_deref() && running.is_none() {
            return None;
        }

        let before = match running {
            Some((entry, trial)) => trial
                .before
                .as_deref()
                .map(|before| imported::with_old_defaults(&self.current, entry, before, self.now_ms)),
            None => current_text,
        };
        let trial = self.trial_end_ms().map(|until_ms| EntryTrial { until_ms, before: before.map(Cow::into_owned) });
        Some(DefinitionEdit::Write {
            key: key.clone(),
            base: current.map(|entry| entry.id()),
            content: Content { text, trial },
        })
    }
}

/// The findings about a proposal.
#[derive(Debug, Default)]
pub struct ProposalReview {
    /// The edits that carry it out.
    pub edits: Vec<DefinitionEdit>,
    /// Its errors. If there are any, no edit is made.
    pub faults: Vec<DefinitionFault>,
    /// Messages for the user.
    pub notes: Vec<String>,
}

impl ProposalReview {
    /// Records an error in a definition, or in one of its fields.
    pub fn refuse(&mut self, key: &DefinitionId, field: Option<&str>, error: ApiError) {
        self.faults.push(DefinitionFault { key: key.clone(), field: field.map(str::to_owned), error });
    }

    /// Adds the findings about other kinds.
    pub fn append(&mut self, other: Self) {
        self.edits.extend(other.edits);
        self.faults.extend(other.faults);
        self.notes.extend(other.notes);
    }
}

/// Returns the base for a change of a version. The end of a trial changes the text, so it changes the base too.
#[must_use]
pub fn base_of(entry: &DefinitionEntry, now_ms: u64) -> BaseVersion {
    if entry.has_lapsed(now_ms) { BaseVersion::Lapsed(entry.id()) } else { BaseVersion::Version(entry.id()) }
}

/// Refuses a pruning request if one of the `existing` definitions has come after its sender read them.
///
/// # Errors
/// With the first such definition.
pub fn check_pruning<'a>(
    request: &PruneRequest,
    existing: impl IntoIterator<Item = &'a DefinitionId>,
) -> Result<(), EditError> {
    let seen: BTreeSet<&DefinitionId> =
        request.changes.changes.iter().map(|change| &change.key).chain(&request.kept).collect();
    let is_pruned = |key: &DefinitionId| request.kinds.as_ref().is_none_or(|kinds| kinds.contains(&key.kind));

    match existing.into_iter().find(|key| is_pruned(key) && !seen.contains(key)) {
        Some(unseen) => Err(EditError::Stale(unseen.clone())),
        None => Ok(()),
    }
}

/// Whether edits only remove, ban or roll back something, or change the policy or grants. That may be needed to stop an attack, so it
/// does not wait for a failing disk.
#[must_use]
pub fn are_urgent(edits: &[DefinitionEdit]) -> bool {
    edits.iter().all(|edit| {
        matches!(edit.key().kind, DefinitionKind::POLICY | DefinitionKind::GRANT | DefinitionKind::DEVICE_BAN)
            || matches!(edit, DefinitionEdit::EndTrial { verdict: TrialVerdict::Rollback, .. })
            || edit.content().is_some_and(|content| content.text.is_none())
    })
}

/// Explains why the store has refused edits.
#[must_use]
pub fn refusal(error: &EditError) -> ApiError {
    let why = error.to_string();
    match error {
        EditError::NoRight(_) => no_right(),
        EditError::Stale(_) => ApiError::new(Code::Stale, UNCHANGED, why, "run the command again"),
        EditError::TooLarge(_) => {
            ApiError::new(Code::Invalid, UNCHANGED, why, "shorten it; see docs/reference/limits.md")
        }
        EditError::Full { .. } => {
            ApiError::new(Code::Busy, UNCHANGED, why, "remove some; `overlayctl export` shows them")
        }
    }
}

/// Returns the refusal on a host without the `policy` permission.
#[must_use]
pub fn no_right() -> ApiError {
    ApiError::new(
        Code::Permission,
        UNCHANGED,
        "this host's certificate does not give it permission to write for the whole cluster",
        "run this on a host with the `policy` permission: `overlayctl cert list` shows them",
    )
}

#[cfg(test)]
mod tests {
    use overlay_routing::definitions::ImportedVersion;
    use overlay_wire::HostId;
    use overlay_wire::definition::VersionAuthor;

    use super::*;

    #[test]
    fn change_that_was_read_during_a_trial_is_stale_after_its_end() {
        let key = DefinitionId::new(DefinitionKind::SITE, "a.test");
        let content =
            Content { text: Some("tried".to_owned()), trial: Some(EntryTrial { until_ms: 10, before: None }) };
        let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
        let mut definitions = Definitions::default();
        definitions.import([ImportedVersion { key: key.clone(), rank: 1, content, author }], 1);

        let entry = definitions.current(&key).unwrap();
        assert_eq!(base_of(entry, 1), base_of(entry, 9));
        assert_ne!(base_of(entry, 9), base_of(entry, 10));
    }
}
