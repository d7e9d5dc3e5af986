//! An administrator's command, with the steps of `overlayctl` and of the daemon's writer. A host can crash between any two.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{ChangeSet, ChangeSource, PruneRequest};
use overlay_definitions::bans::ban_keys_of;
use overlay_definitions::proposal::{Proposal, are_urgent, check_pruning};
use overlay_definitions::trial::{EndTrialOutcome, EndTrialRequest, OwnTrials, TrialVerdict, removed_on_trial};
use overlay_director::ClockReading;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, EditError};
use overlay_routing::gossip::{DeliveryOutcome, Gossip};
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId};

use super::model::{Case, Model};
use super::texts::{MODULUS, key_of, number_at, policy_on_trial, text_of};
use crate::sim::machine::HostConfig;

/// The length of a trial.
pub(super) const TRIAL: Duration = Duration::from_secs(4);

/// The purpose of a command.
#[derive(Debug, Clone)]
pub(crate) enum Intent {
    /// Reads definitions, and adds to their numbers. A missing one counts as zero.
    Increase(Vec<DefinitionId>, u8),
    /// The same on trial.
    Try(Vec<DefinitionId>, u8),
    Remove(Vec<DefinitionId>),
    /// The same on trial, except for the policy.
    TryRemove(Vec<DefinitionId>),
    /// Removes the device, and bans its key.
    RemoveDevice,
    /// Writes one definition, and removes all others of its kind.
    Prune(DefinitionId),
    /// Ends one trial, or all.
    EndTrials(TrialVerdict, Option<TrialId>),
    /// Accepts all losses.
    Accept,
    /// Restores the first lost version.
    Restore,
}

pub(super) struct Command {
    pub(super) intent: Intent,
    /// Whether its author has saved the change. Otherwise the answer says so.
    pub(super) is_saved: bool,
    /// Whether its edits go through on a full disk.
    is_urgent: bool,
    /// Whether it exits with an error although it may have changed something.
    pub(super) has_failed: bool,
    step: Step,
}

/// The next step of a command.
enum Step {
    Read,
    /// Holds the definitions that the command has read.
    AwaitLock(Definitions),
    Sign(Vec<DefinitionEdit>),
    Save(Vec<Arc<DefinitionEntry>>),
    Commit(Vec<Arc<DefinitionEntry>>),
    AwaitReceipts(Vec<Arc<DefinitionEntry>>),
}

pub(super) enum Progress {
    Running,
    /// The command was refused, or had nothing to do.
    Unchanged,
    Acknowledged(Vec<Arc<DefinitionEntry>>, BTreeMap<HostId, DeliveryOutcome>),
}

impl Command {
    pub(super) fn new(intent: Intent) -> Self {
        Self { intent, is_saved: false, is_urgent: false, has_failed: false, step: Step::Read }
    }

    /// Whether it has the sole right to write the file.
    pub(super) fn holds_file(&self) -> bool {
        matches!(self.step, Step::Save(_) | Step::Commit(_))
    }

    /// Takes one step, unless it has to wait. The caller releases the write lock once the command is over.
    pub(super) fn advance(
        &mut self,
        gossip: &mut Gossip,
        disk: &mut HostConfig,
        own_trials: &mut OwnTrials,
        model: &mut Model,
        now: ClockReading,
    ) -> Progress {
        self.step = match &self.step {
            Step::Read => {
                gossip.request_write_lock(now.instant);
                Step::AwaitLock(gossip.definitions().clone())
            }
            Step::AwaitLock(_) if !gossip.may_write(now.instant) => return Progress::Running,
            Step::AwaitLock(read) if self.intent.has_missed_one(read, gossip.definitions(), now.unix_ms) => {
                model.cases.push(Case::Retried);
                gossip.release_write_lock();
                Step::Read
            }
            Step::AwaitLock(read) => match self.intent {
                Intent::EndTrials(verdict, id) => {
                    let ruling = EndTrialRequest { verdict, kinds: &DefinitionKind::ALL, id };
                    Step::Sign(self.rule(&ruling, gossip.definitions(), own_trials, now.unix_ms))
                }
                _ => Step::Sign(self.intent.edits(read, gossip.definitions(), now.unix_ms)),
            },
            Step::Sign(edits) if edits.is_empty() => return Progress::Unchanged,
            Step::Sign(edits) => match gossip.sign_edits(edits.clone(), now.unix_ms) {
                Ok(entries) => {
                    self.is_urgent = are_urgent(edits);
                    for (edit, entry) in edits.iter().zip(&entries) {
                        model.note_signed(edit, entry, gossip.definitions(), now.unix_ms);
                    }
                    Step::Save(entries)
                }
                Err(EditError::Stale(_)) => {
                    model.cases.push(Case::Retried);
                    gossip.release_write_lock();
                    Step::Read
                }
                Err(_) => {
                    self.has_failed = true;
                    return Progress::Unchanged;
                }
            },
            Step::Save(entries) => {
                let mut next = gossip.definitions().clone();
                next.extend(entries.iter().cloned());
                self.is_saved = disk.save_definitions(&next);

                if !self.is_saved && !self.is_urgent {
                    model.cases.push(Case::DiskFull);
                    self.has_failed = true;
                    return Progress::Unchanged;
                }
                Step::Commit(entries.clone())
            }
            Step::Commit(entries) => {
                if matches!(self.intent, Intent::Try(..) | Intent::TryRemove(_)) {
                    own_trials.handle_request(gossip.definitions(), entries, now.unix_ms);
                }
                gossip.commit_definitions(entries.clone(), now.instant);
                Step::AwaitReceipts(entries.clone())
            }
            Step::AwaitReceipts(entries) => {
                let Some(deliveries) = gossip.deliveries() else { return Progress::Running };
                return Progress::Acknowledged(entries.clone(), deliveries);
            }
        };
        Progress::Running
    }

    fn rule(
        &mut self,
        ruling: &EndTrialRequest<'_>,
        newest: &Definitions,
        own_trials: &OwnTrials,
        now_ms: u64,
    ) -> Vec<DefinitionEdit> {
        let decision = ruling.decide(newest, own_trials, now_ms);
        self.has_failed = matches!(decision, Err(_) | Ok(EndTrialOutcome::End { failure: Some(_), .. }));
        if let Ok(EndTrialOutcome::End { edits, .. }) = decision { edits } else { Vec::new() }
    }
}

impl Intent {
    /// Whether the daemon refuses it, because a definition that it would have to remove has come after it `read` them.
    fn has_missed_one(&self, read: &Definitions, newest: &Definitions, now_ms: u64) -> bool {
        let Self::Prune(key) = self else { return false };
        let changes = ChangeSet { changes: Vec::new(), trial_ms: None, source: ChangeSource::File, named_keys: None };
        let kept = keys_in_force(read, key.kind, now_ms).cloned().collect();

        let request = PruneRequest { changes, kinds: Some(vec![key.kind]), kept };
        check_pruning(&request, keys_in_force(newest, key.kind, now_ms)).is_err()
    }

    /// Returns its edits, unless it ends trials. `overlayctl` makes them from what it has `read`, and the daemon from the `newest` definitions.
    fn edits(&self, read: &Definitions, newest: &Definitions, now_ms: u64) -> Vec<DefinitionEdit> {
        let proposal = |base: &Definitions| Proposal {
            named_keys: None,
            current: base.clone(),
            changes: BTreeMap::new(),
            trial_ms: None,
            source: ChangeSource::Command,
            now_ms,
        };

        match self {
            Self::Increase(keys, amount) => increase(&proposal(read), keys, *amount),
            Self::Try(keys, amount) => {
                let trial_ms = Some(TRIAL.as_millis() as u64);
                let changes = keys.iter().map(|key| (key.clone(), None)).collect();
                increase(&Proposal { trial_ms, changes, ..proposal(read) }.with_unique_trial(), keys, *amount)
            }
            Self::Remove(keys) => keys.iter().filter_map(|key| proposal(newest).edit(key, None)).collect(),
            Self::TryRemove(keys) => {
                let trial =
                    Proposal { trial_ms: Some(TRIAL.as_millis() as u64), ..proposal(newest) }.with_unique_trial();
                let removable = keys.iter().filter(|key| key.kind != DefinitionKind::POLICY);
                removable.filter_map(|key| trial.edit(key, None)).collect()
            }
            Self::RemoveDevice => {
                let key = key_of(DefinitionKind::DEVICE);
                proposal(newest).edit(&key, None).into_iter().chain(ban_keys_of(newest, &key, now_ms)).collect()
            }
            Self::Prune(key) => {
                let returning = removed_on_trial(newest, |entry| entry.text_at(now_ms).is_none(), now_ms);
                let mut others: BTreeSet<_> = keys_in_force(read, key.kind, now_ms).chain(returning).collect();
                others.retain(|other| other.kind == key.kind && *other != key);
                let removals = others.into_iter().filter_map(|other| proposal(read).edit(other, None));
                removals.chain(increase(&proposal(read), std::slice::from_ref(key), 1)).collect()
            }
            Self::EndTrials(..) => Vec::new(),
            Self::Accept => newest.lost(now_ms).map(|lost| dismissal(lost)).collect(),
            Self::Restore => {
                let Some(lost) = newest.lost(now_ms).next() else { return Vec::new() };
                let write = proposal(newest).edit(lost.key(), lost.text_at(now_ms).map(str::to_owned));
                write.into_iter().chain([dismissal(lost)]).collect()
            }
        }
    }
}

fn increase(proposal: &Proposal, keys: &[DefinitionId], amount: u8) -> Vec<DefinitionEdit> {
    let mut edits = Vec::new();
    for key in keys {
        let number = (number_at(&proposal.current, key, proposal.now_ms).unwrap_or(0) + amount) % MODULUS;
        edits.extend(match proposal.trial_end_ms() {
            Some(end_ms) if key.kind == DefinitionKind::POLICY => {
                let text = policy_on_trial(number, &proposal.current, proposal.now_ms, end_ms);
                Proposal { trial_ms: None, ..proposal.clone() }.edit(key, Some(text))
            }
            // A grant has no number, so its trial ends it or gives it.
            Some(_) if key.kind == DefinitionKind::GRANT && proposal.current_text(key).is_some() => {
                proposal.edit(key, None)
            }
            _ => proposal.edit(key, Some(text_of(key.kind, number))),
        });
    }
    edits
}

fn keys_in_force(definitions: &Definitions, kind: DefinitionKind, now_ms: u64) -> impl Iterator<Item = &DefinitionId> {
    definitions.of_kind(kind).filter(move |entry| entry.text_at(now_ms).is_some()).map(|entry| entry.key())
}

fn dismissal(lost: &DefinitionEntry) -> DefinitionEdit {
    DefinitionEdit::Dismiss { key: lost.key().clone(), version: lost.id() }
}
