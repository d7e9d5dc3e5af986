//! Confirms or rolls back trials (changes that are undone unless confirmed): the edits to store, and the answer for the caller.
//!
//! A CI job relies on the exit code. So a confirmation fails whenever the caller's change is not active afterwards, whatever else it
//! has kept.

use std::collections::BTreeSet;
use std::sync::Arc;

use overlay_control::{ApiError, Code, first_names};
use overlay_routing::definitions::{
    DefinitionEdit, DefinitionEntry, Definitions, TrialStage, TrialVerdict, VersionRegister,
};
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId};

use super::{check_idle, end_trial};

/// The time after its end for which a confirmation without an id still answers for a trial.
const REMEMBER_TRIAL_MS: u64 = 24 * 3600 * 1000;
const UNCHANGED: &str = "nothing was changed";
const NOTHING_ON_TRIAL: &str = "nothing is on trial, because the last change was active already";

/// A request to end trials.
#[derive(Debug, Clone, Copy)]
pub struct EndTrialRequest<'a> {
    /// The outcome.
    pub verdict: TrialVerdict,
    /// The kinds of definition that it concerns.
    pub kinds: &'a [DefinitionKind],
    /// The trial, or `None` for all.
    pub id: Option<TrialId>,
}

/// The effect of a request to end trials.
#[derive(Debug)]
pub enum EndTrialOutcome {
    /// There is nothing to do, for this reason.
    Idle(String),
    /// Trials end.
    End {
        /// The edits that end them.
        edits: Vec<DefinitionEdit>,
        /// The answer once the edits are stored, if the caller's own change is gone.
        failure: Option<ApiError>,
    },
}

/// The trials that were begun on this host. A confirmation without an id answers for these.
#[derive(Debug, Default)]
pub struct OwnTrials {
    /// The latest trial, and those that were running when it began, with their ends.
    begun: Vec<(TrialId, u64)>,
    /// The last time at which a request for a trial had nothing to change, unless a trial has begun since.
    unchanged_at_ms: Option<u64>,
}

impl OwnTrials {
    /// Finds the latest trial of a host that has restarted.
    #[must_use]
    pub fn recall(store: &Definitions, host: HostId) -> Self {
        let own = store.entries().filter(|entry| entry.version().author.host == host && entry.trial_id().is_some());
        let latest = own.max_by_key(|entry| entry.version().at_ms);
        Self {
            begun: Vec::from_iter(latest.and_then(|entry| entry.trial_name().zip(entry.trial_id()))),
            ..Self::default()
        }
    }

    /// Notes a request for a trial, which has added `written` to `store`.
    pub fn handle_request(&mut self, store: &Definitions, written: &[Arc<DefinitionEntry>], now_ms: u64) {
        // An earlier trial is no longer the caller's once it is over, or once this one tries all its definitions again.
        let keys: BTreeSet<&DefinitionId> = written.iter().map(|entry| entry.key()).collect();
        let others = store.entries().filter(|entry| entry.is_running(now_ms) && !keys.contains(entry.key()));
        let running: BTreeSet<TrialId> = others.filter_map(|entry| entry.trial_name()).collect();
        self.begun.retain(|(id, _)| running.contains(id));

        self.begun.extend(written.iter().find_map(|entry| entry.trial_name().zip(entry.trial_id())));
        self.unchanged_at_ms = written.is_empty().then_some(now_ms);
    }

    /// Forgets the trials that a confirmation or rollback has answered for. `store` has its edits.
    ///
    /// A lapsed trial is not forgotten by a confirmation without an id, so that a pipeline cannot pass by trying again.
    pub fn handle_end_request(&mut self, end_request: &EndTrialRequest<'_>, store: &Definitions, now_ms: u64) {
        self.begun.retain(|&(id, _)| match end_request.id {
            Some(named) => id != named,
            None => match stage_among(store.registers(), id, now_ms) {
                Some(TrialStage::Running) => true,
                Some(TrialStage::TakenBack) => end_request.verdict == TrialVerdict::Confirm,
                Some(TrialStage::Kept) | None => false,
            },
        });
    }

    fn awaiting_confirmation(&self, now_ms: u64) -> Vec<TrialId> {
        self.begun
            .iter()
            .filter(|(_, end_ms)| now_ms < end_ms.saturating_add(REMEMBER_TRIAL_MS))
            .map(|(id, _)| *id)
            .collect()
    }
}

impl EndTrialRequest<'_> {
    /// Decides what to write, and what to answer.
    ///
    /// # Errors
    /// When the named trial has ended the other way or is unknown, or when there is nothing to end and no good reason for that.
    pub fn decide(&self, store: &Definitions, own: &OwnTrials, now_ms: u64) -> Result<EndTrialOutcome, ApiError> {
        if let Some(id) = self.id
            && let Some(reason) = self.check_named(store, id, now_ms)?
        {
            return Ok(EndTrialOutcome::Idle(reason));
        }

        let awaiting_confirmation = match self.verdict {
            TrialVerdict::Confirm => self.id.map_or_else(|| own.awaiting_confirmation(now_ms), |id| vec![id]),
            TrialVerdict::Rollback => Vec::new(),
        };
        let edits = self.edits(store, now_ms);
        let failure = awaiting_confirmation.iter().find_map(|id| self.failure(store, *id, &edits, now_ms));
        if !edits.is_empty() {
            return Ok(EndTrialOutcome::End { edits, failure });
        }

        if let Some(failure) = failure {
            return Err(failure);
        }
        // Another pipeline's confirmation without an id has kept this one's trial too.
        if let Some(id) =
            awaiting_confirmation.iter().find(|id| stage(store, **id, self.kinds, now_ms) == Some(TrialStage::Kept))
        {
            return Ok(EndTrialOutcome::Idle(already_confirmed_message(*id)));
        }
        check_idle(store, self.kinds, own.unchanged_at_ms, now_ms)?;
        Ok(EndTrialOutcome::Idle(NOTHING_ON_TRIAL.to_owned()))
    }

    /// Returns the first end among the trials that it concerns.
    #[must_use]
    pub fn deadline_ms(&self, store: &Definitions, now_ms: u64) -> Option<u64> {
        store
            .entries()
            .filter(|entry| self.concerns(entry, now_ms))
            .filter_map(|entry| entry.trial_end_ms(now_ms))
            .min()
    }

    fn edits(&self, store: &Definitions, now_ms: u64) -> Vec<DefinitionEdit> {
        let mut edits = Vec::new();
        for register in store.registers() {
            let mut ended: Vec<(&DefinitionEntry, DefinitionEdit)> = Vec::new();
            for entry in register.entries().iter().filter(|entry| self.concerns(entry, now_ms)) {
                // A confirmation also keeps the trials beneath it, unless they come from the other side of a partition and have another
                // base. Each one has to be rolled back by itself.
                let keeps = |(upper, edit): &(&DefinitionEntry, DefinitionEdit)| {
                    let text = edit.content().and_then(|content| content.text.as_deref());
                    !register.stays_lost(entry, upper, text, now_ms)
                };
                if self.verdict == TrialVerdict::Rollback || !ended.iter().any(keeps) {
                    ended.extend(end_trial(store, entry, self.verdict, now_ms).map(|edit| (&**entry, edit)));
                }
            }
            edits.extend(ended.into_iter().map(|(_, edit)| edit));
        }
        edits
    }

    fn concerns(&self, entry: &DefinitionEntry, now_ms: u64) -> bool {
        entry.is_running(now_ms)
            && self.kinds.contains(&entry.key().kind)
            && self.id.is_none_or(|id| entry.trial_name() == Some(id))
    }

    /// Returns the reason why there is nothing to do about the named trial, if that is so.
    fn check_named(&self, store: &Definitions, id: TrialId, now_ms: u64) -> Result<Option<String>, ApiError> {
        if id == TrialId::NONE {
            return Ok(Some(NOTHING_ON_TRIAL.to_owned()));
        }

        let is_running = self.deadline_ms(store, now_ms).is_some();
        match (stage(store, id, self.kinds, now_ms), self.verdict) {
            (Some(TrialStage::TakenBack), TrialVerdict::Confirm) => Err(too_late_error(store, id, now_ms)),
            _ if is_running => Ok(None),
            (Some(TrialStage::TakenBack), TrialVerdict::Rollback) => {
                Ok(Some(format!("trial {id} was rolled back already")))
            }
            (Some(TrialStage::Kept), TrialVerdict::Confirm) => Ok(Some(already_confirmed_message(id))),
            (Some(TrialStage::Kept), TrialVerdict::Rollback) => Err(ApiError::new(
                Code::Conflict,
                "it is too late",
                already_confirmed_message(id),
                "apply the previous file",
            )),
            _ => {
                let why = format!("this host knows no trial {id}; it may have ended long ago, or not have arrived yet");
                Err(ApiError::new(
                    Code::Conflict,
                    UNCHANGED,
                    why,
                    "see `overlayctl changes list` and `overlayctl diff`",
                ))
            }
        }
    }

    /// Returns the error for a trial that a confirmation cannot apply.
    fn failure(&self, store: &Definitions, id: TrialId, edits: &[DefinitionEdit], now_ms: u64) -> Option<ApiError> {
        if stage(store, id, self.kinds, now_ms) == Some(TrialStage::TakenBack) {
            return Some(too_late_error(store, id, now_ms));
        }

        let own = Self { id: Some(id), ..*self };
        let tried = store.entries().filter(|entry| own.concerns(entry, now_ms));
        let lost = tried.filter(|entry| is_overwritten(store, entry) || loses_to_other_edit(entry, edits));
        let names = first_names(lost.map(|entry| entry.key().to_string()));
        (!names.is_empty()).then(|| {
            let why = format!("a change that was made at the same time has overwritten {names}");
            let next = "compare them with `overlayctl changes lost`";
            ApiError::new(Code::Conflict, format!("trial {id} is confirmed, but not all of it is active"), why, next)
        })
    }
}

fn stage(store: &Definitions, id: TrialId, kinds: &[DefinitionKind], now_ms: u64) -> Option<TrialStage> {
    stage_among(store.registers().filter(|register| kinds.contains(&register.current().key().kind)), id, now_ms)
}

/// Returns how far a trial has come. It counts as rolled back if one of its parts is.
fn stage_among<'a>(
    registers: impl Iterator<Item = &'a VersionRegister>,
    id: TrialId,
    now_ms: u64,
) -> Option<TrialStage> {
    let stages: BTreeSet<TrialStage> = registers.filter_map(|register| stage_in(register, id, now_ms)).collect();
    stages.get(&TrialStage::TakenBack).or(stages.first()).copied()
}

fn stage_in(register: &VersionRegister, id: TrialId, now_ms: u64) -> Option<TrialStage> {
    register.entries().iter().filter_map(|entry| entry.trial_stage(id, now_ms)).max()
}

/// Whether a lasting change outranks a version on trial, and has another text.
fn is_overwritten(store: &Definitions, tried: &DefinitionEntry) -> bool {
    let Some(register) = store.register(tried.key()) else { return false };
    let ahead = register.entries().iter().take_while(|entry| entry.id() != tried.id());
    let mut lasting = ahead.filter(|entry| entry.lasting_rank() >= tried.version().rank);
    lasting.any(|entry| entry.text_at(u64::MAX) != tried.version().content.text.as_deref())
}

/// Whether a version on trial is confirmed by itself, behind another confirmation of its definition with another text.
fn loses_to_other_edit(tried: &DefinitionEntry, edits: &[DefinitionEdit]) -> bool {
    let mut of_key = edits.iter().filter(|edit| edit.key() == tried.key());
    let winner = of_key.next().and_then(DefinitionEdit::content);
    of_key.any(|edit| {
        matches!(edit, DefinitionEdit::EndTrial { version, .. } if *version == tried.id()) && edit.content() != winner
    })
}

fn already_confirmed_message(id: TrialId) -> String {
    format!("trial {id} was confirmed already, or a permanent change has replaced it")
}

fn too_late_error(store: &Definitions, id: TrialId, now_ms: u64) -> ApiError {
    let gone = store.registers().filter(|register| stage_in(register, id, now_ms) == Some(TrialStage::TakenBack));
    let names = first_names(gone.map(|register| register.current().key().to_string()));

    let why = format!("trial {id} has ended, and the change of {names} was rolled back");
    ApiError::new(Code::Conflict, "it is too late", why, "make the change again, with a longer --confirm")
}
