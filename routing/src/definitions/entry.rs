//! A stored version with its id and signature, and the order of versions.
//!
//! A version on trial states the trial's end by its author's clock. Members name the trial's timer by that time, since all versions of
//! one command share it. The entry has the end by this host's clock beside it, which gossip keeps up to date.
//!
//! A version is *lasting* if it is neither on trial nor a rollback. A trial *lapses* if nobody confirms it in time.
//! A trial or a rollback replaces the last lasting version, its *base*, and carries the base's text. Once it has been taken back, it
//! stands for the base in every respect.

use std::time::Duration;

use blake2::{Blake2s256, Digest as _};
use overlay_wire::codec::DecodeError;
use overlay_wire::definition::{
    Content, DefinitionId, DefinitionKind, DefinitionVersion, EntryTrial, TrialId, VersionBranch, VersionId,
    VersionSignature,
};
use overlay_wire::membership::PolicyDocument;

use super::history::{self, TrialStage};

/// The memory that an entry takes beside its name, texts and history, with its place in the tables.
const OVERHEAD_BYTES: usize = 512;

/// A version as the store holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefinitionEntry {
    id: VersionId,
    version: DefinitionVersion,
    signature: Option<VersionSignature>,
    trial: Option<TrialTimes>,
}

/// The times of a version's trial, in Unix milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct TrialTimes {
    /// The end by the author's clock.
    pub(crate) id: u64,
    /// The end by this host's clock, or [`LAPSED`].
    pub(crate) end_ms: u64,
    /// The time from the writing to the end.
    pub(crate) length: Duration,
}

/// The end of a trial that has lapsed. No clock can go back before it.
pub(crate) const LAPSED: u64 = 0;

/// Returns the start that a content states for its trial, if it does, and the end. The policy has its trial inside its document.
fn declared_trial_times(key: &DefinitionId, content: &Content) -> Option<(Option<u64>, u64)> {
    if key.kind != DefinitionKind::POLICY {
        return content.trial.as_ref().map(|trial| (None, trial.until_ms));
    }

    let (_hash, document) = content.text.as_deref()?.split_once('\n')?;
    let trial = PolicyDocument::parse(document).ok()?.trial?;
    let start_ms = trial.written.saturating_mul(1000);
    Some((Some(start_ms), start_ms.saturating_add(u64::from(trial.seconds) * 1000)))
}

/// Whether a content puts its definition on trial.
#[must_use]
pub fn has_trial(key: &DefinitionId, content: &Content) -> bool {
    declared_trial_times(key, content).is_some()
}

impl DefinitionEntry {
    /// Creates an entry. The signature is not verified.
    #[must_use]
    pub fn new(version: DefinitionVersion, signature: Option<VersionSignature>) -> Self {
        let key_hash = Blake2s256::new().chain_update([version.key.kind.0]).chain_update(&version.key.name).finalize();
        let hash = Blake2s256::new().chain_update(b"overlay version id v1\0").chain_update(version.identifying_bytes());

        // The versions of a key are listed together, so a member that lists them during a change cannot miss them all.
        let mut id = [0; 16];
        id[..2].copy_from_slice(&key_hash[..2]);
        id[2..].copy_from_slice(&hash.finalize()[..14]);

        let trial = declared_trial_times(&version.key, &version.content).map(|(start_ms, end_ms)| {
            // A version's own time may lie ahead, because it has to follow that of the version before.
            let signed_ms = signature.map_or(u64::MAX, |signature| signature.at_ms);
            let start_ms = start_ms.unwrap_or(version.at_ms.min(signed_ms));
            TrialTimes { id: end_ms, end_ms, length: Duration::from_millis(end_ms.saturating_sub(start_ms)) }
        });
        Self { id: VersionId(id), version, signature, trial }
    }

    /// Returns the version's id.
    #[must_use]
    pub fn id(&self) -> VersionId {
        self.id
    }

    /// Returns the version.
    #[must_use]
    pub fn version(&self) -> &DefinitionVersion {
        &self.version
    }

    /// Returns the definition's kind and name.
    #[must_use]
    pub fn key(&self) -> &DefinitionId {
        &self.version.key
    }

    /// Returns the signature. An imported version has none until a host with the right endorses it.
    #[must_use]
    pub fn signature(&self) -> Option<&VersionSignature> {
        self.signature.as_ref()
    }

    /// Returns its text at a time, or `None` for a removal.
    #[must_use]
    pub fn text_at(&self, now_ms: u64) -> Option<&str> {
        match &self.version.content.trial {
            Some(trial) if self.has_lapsed(now_ms) => trial.before.as_deref(),
            _ => self.version.content.text.as_deref(),
        }
    }

    /// Returns the end that the author has stated for its trial. All versions of a trial have the same.
    #[must_use]
    pub fn trial_id(&self) -> Option<u64> {
        self.trial.map(|trial| trial.id)
    }

    /// Returns the end of its trial by this host's clock, while that is running.
    #[must_use]
    pub fn trial_end_ms(&self, now_ms: u64) -> Option<u64> {
        self.trial.map(|trial| trial.end_ms).filter(|end_ms| now_ms < *end_ms)
    }

    /// Returns its content's trial, while that is running.
    #[must_use]
    pub fn trial_at(&self, now_ms: u64) -> Option<&EntryTrial> {
        self.trial_end_ms(now_ms).and(self.version.content.trial.as_ref())
    }

    /// Whether it was on trial, and nobody has confirmed it in time.
    #[must_use]
    pub fn has_lapsed(&self, now_ms: u64) -> bool {
        self.trial.is_some_and(|trial| trial.end_ms <= now_ms)
    }

    /// Returns the id by which administrators know its trial. For a trial without a branch, that is made from its end.
    #[must_use]
    pub fn trial_name(&self) -> Option<TrialId> {
        let stated_end_ms = self.trial_id()?;
        Some(TrialId(self.trial_branch().map_or(stated_end_ms, |branch| branch.id) as u32))
    }

    /// Returns how far a trial has come for this definition, as far as this version tells.
    #[must_use]
    pub fn trial_stage(&self, id: TrialId, now_ms: u64) -> Option<TrialStage> {
        if self.trial_name() == Some(id) {
            return Some(if self.has_lapsed(now_ms) { TrialStage::TakenBack } else { TrialStage::Running });
        }
        self.version.history.iter().filter(|branch| branch.id == id.0.into()).find_map(|branch| TrialStage::of(*branch))
    }

    /// Whether it is on trial, and the trial is running.
    #[must_use]
    pub fn is_running(&self, now_ms: u64) -> bool {
        self.trial_end_ms(now_ms).is_some()
    }

    /// Whether it only stands for its base, because its trial has lapsed or was rolled back.
    #[must_use]
    pub(crate) fn is_reverted(&self, now_ms: u64) -> bool {
        self.is_provisional() && !self.is_running(now_ms)
    }

    /// Whether it is the first change of its definition.
    #[must_use]
    pub fn is_first(&self) -> bool {
        match self.version.history[..] {
            [only] => only.length == 1,
            [mark, own] => mark.length == 0 && TrialStage::of(own) == Some(TrialStage::Running),
            _ => false,
        }
    }

    /// Returns the rank at which it counts once all trials are over.
    ///
    /// That is the base's for a trial or a rollback, and the trial's for a confirmation that had to stay behind another version.
    #[must_use]
    pub fn lasting_rank(&self) -> u64 {
        let DefinitionVersion { history, rank, imported_rank, .. } = &self.version;
        match history::marked_rank(history) {
            Some(marked) => marked.min(*rank),
            None if self.lasting_branch().is_none() => *imported_rank,
            // This includes the trials that were signed without a rank mark, and so do not state their base's rank.
            None => *rank,
        }
    }

    /// Returns the key that decides between versions of equal rank: the text for which it stands at a time.
    ///
    /// For the policy, that is the first bytes of the text, which are those of its hash.
    pub(super) fn tie_breaker(&self, now_ms: u64) -> (u64, Option<&str>) {
        let is_reverted = self.is_reverted(now_ms);
        if is_reverted && !self.has_rank_mark() {
            // A trial without a rank mark counts at its own rank, and must not win there.
            (0, None)
        } else if self.key().kind != DefinitionKind::POLICY {
            (0, self.text_at(now_ms))
        } else if is_reverted {
            (history::marked_text(&self.version.history).unwrap_or(0), None)
        } else {
            let first_bytes = self.text_at(now_ms).and_then(|text| text.as_bytes().first_chunk());
            (first_bytes.copied().map_or(0, u64::from_be_bytes), None)
        }
    }

    /// Whether it is a trial or a rollback, rather than a lasting change.
    pub(super) fn is_provisional(&self) -> bool {
        self.trial.is_some() || self.trial_branch().is_some()
    }

    pub(crate) fn has_rank_mark(&self) -> bool {
        history::marked_rank(&self.version.history).is_some()
    }

    /// Returns its own branch, if that is a trial's.
    pub(super) fn trial_branch(&self) -> Option<VersionBranch> {
        self.version.history.last().copied().filter(|own| TrialStage::of(*own).is_some())
    }

    /// Returns the branches of the trials beneath which it confirms another. They stand just before its rank mark.
    pub(super) fn covering_trials(&self) -> impl Iterator<Item = VersionBranch> {
        let is_beneath = self.has_rank_mark() && !self.is_provisional();
        let last_first = self.version.history.iter().copied().rev().skip(2);
        last_first.take_while(move |branch| is_beneath && TrialStage::of(*branch) == Some(TrialStage::Running))
    }

    /// Returns the step of the lasting change that it is, or that is its base. An absent or imported base has none.
    pub(super) fn lasting_branch(&self) -> Option<VersionBranch> {
        let (own, earlier) = self.version.history.split_last()?;
        if !self.is_provisional() {
            return Some(*own);
        }

        // A trial without a rank mark has taken a step on its author's branch.
        if !self.has_rank_mark() && own.length > 1 {
            return Some(VersionBranch { length: own.length - 1, ..*own });
        }
        earlier.iter().copied().rfind(|branch| history::is_lasting(*branch))
    }

    /// Whether its history has the lasting change that another version is, or stands for.
    pub(super) fn includes_base_of(&self, other: &Self) -> bool {
        other.lasting_branch().is_none_or(|base| history::includes(&self.version.history, base))
    }

    pub(crate) fn trial_times(&self) -> Option<TrialTimes> {
        self.trial
    }

    pub(super) fn with_trial_end(&self, end_ms: u64) -> Self {
        Self { trial: self.trial.map(|trial| TrialTimes { end_ms, ..trial }), ..self.clone() }
    }

    /// Returns the time by which conflicts over addresses are settled. The lapse of a trial counts as a new version.
    #[must_use]
    pub fn plain_timestamp(&self, now_ms: u64) -> u64 {
        self.version.at_ms.saturating_add(self.has_lapsed(now_ms).into())
    }

    /// Whether this version was made with knowledge of another, and so replaces it without a loss.
    ///
    /// An imported version has no history. Where one is involved, the newer simply replaces the older.
    #[must_use]
    pub(crate) fn supersedes(&self, other: &Self) -> bool {
        if self.precedence() <= other.precedence() {
            return false;
        }
        let Some(mut theirs) = other.version.history.last().copied() else { return true };

        // Only a lasting change ends a trial by knowing it. Beside any other, the trial runs on.
        if self.has_rank_mark() && TrialStage::of(theirs) == Some(TrialStage::Running) {
            theirs.length = TrialStage::TakenBack.length();
        }
        other.version.rank < self.version.imported_rank || history::includes(&self.version.history, theirs)
    }

    /// Returns the sort key of versions. The greatest is the newest.
    pub(super) fn precedence(&self) -> impl Ord {
        let version = &self.version;
        (version.rank, &version.content, !version.is_imported(), version.is_dismissed, self.id)
    }

    /// Returns an estimate of the memory that it takes.
    pub(crate) fn bytes(&self) -> usize {
        let version = &self.version;
        OVERHEAD_BYTES + 2 * version.key.name.len() + version.content.bytes() + size_of_val(&version.history[..])
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        self.version.encode(self.signature())
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        let (version, signature) = DefinitionVersion::decode(bytes)?;
        Ok(Self::new(version, signature))
    }
}
