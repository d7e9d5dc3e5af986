//! Carries out a change of definitions: lock, review, sign, save, commit, and wait for the members' acknowledgements.
//!
//! A change is on this host's disk before it is active anywhere. So whatever a command has acknowledged outlasts a crash.
//! The exception is a change that closes something: it may be needed to stop an attack, so a full disk only causes a note.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_control::api::{BaseVersion, ChangeReport, ChangeSet, ChangeSource, DefinitionChange, PruneRequest};
use overlay_control::{ApiError, Code, first_names};
use overlay_definitions::proposal::{Proposal, ProposalReview, are_urgent, base_of, check_pruning, no_right, refusal};
use overlay_definitions::trial::{self, EndTrialOutcome, EndTrialRequest, OwnTrials, TrialVerdict};
use overlay_director::exposure::ReviewedChange;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, EditError};
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::area::DefinitionArea;
use super::clock_skew::check_clocks;
use super::delivery::await_delivery;
use crate::changes::director_handle::{DirectorHandle, DirectorRequest, StoreRequest};
use crate::discovery::services::ServiceState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::peers::ask::PeerProber;
use crate::requests::traffic::assessment::{assess_change, only_closes};
use crate::state::definitions::DefinitionState;

const UNCHANGED: &str = "nothing was changed";
/// The time before a trial's end at which its confirmation stops waiting for other hosts.
const CONFIRMATION_MARGIN_MS: u64 = 1000;

#[derive(Debug)]
pub(crate) struct DefinitionWriter {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) prober: Arc<PeerProber>,
    pub(crate) service_state: Arc<ServiceState>,
    /// This host makes one change at a time.
    pub(crate) queue: Arc<Mutex<()>>,
    pub(crate) own_trials: parking_lot::Mutex<OwnTrials>,
}

/// A change that is over.
pub(crate) struct CommittedChange {
    pub(crate) report: ChangeReport,
    /// The versions that it has written.
    pub(crate) entries: Vec<Arc<DefinitionEntry>>,
}

/// This host's exclusive right to change definitions.
pub(crate) struct WriteTransaction {
    /// The newest definitions.
    pub(crate) current: Definitions,
    lock: WriteLockGuard,
}

/// The cluster's write lock, which is released when this is dropped.
struct WriteLockGuard {
    director: Arc<DirectorHandle>,
    place: Option<OwnedMutexGuard<()>>,
}

impl Drop for WriteLockGuard {
    fn drop(&mut self) {
        let director = Arc::clone(&self.director);
        let place = self.place.take();
        tokio::spawn(async move {
            let _ = director.changes.send(DirectorRequest::Definitions(StoreRequest::Unlock)).await;
            drop(place);
        });
    }
}

impl DefinitionWriter {
    /// Returns the active definitions.
    pub(crate) fn current(&self) -> Definitions {
        self.definitions.current()
    }

    /// Whether this host has permission to change definitions.
    pub(crate) fn has_right(&self) -> bool {
        self.service_state.may_define.load(Relaxed)
    }

    /// Makes all changes of a request, or none.
    pub(crate) async fn write(
        &self,
        areas: &[&dyn DefinitionArea],
        request: ChangeSet,
    ) -> Result<ChangeReport, ApiError> {
        Ok(self.change(areas, request).await?.report)
    }

    /// The same, with the new versions.
    pub(crate) async fn change(
        &self,
        areas: &[&dyn DefinitionArea],
        request: ChangeSet,
    ) -> Result<CommittedChange, ApiError> {
        self.prune(areas, PruneRequest { changes: request, kinds: Some(Vec::new()), kept: Vec::new() }).await
    }

    /// The same, unless the pruned kinds have definitions that the request's sender has not seen.
    pub(crate) async fn prune(
        &self,
        areas: &[&dyn DefinitionArea],
        mut request: PruneRequest,
    ) -> Result<CommittedChange, ApiError> {
        let place = self.enter_queue().await?;
        // Most requests that have waited behind a change of the same definition end here, without asking the cluster.
        check_bases(areas, &self.current(), &request.changes)?;

        let transaction = self.lock(place, None).await?;
        if request.kinds.as_ref().is_none_or(|kinds| !kinds.is_empty()) {
            let existing = areas.iter().flat_map(|area| area.export(&transaction.current, unix_ms()).into_keys());
            check_pruning(&request, &existing.collect::<Vec<_>>()).map_err(|error| refusal(&error))?;
            repeat_removals(areas, &transaction.current, &mut request);
        }

        let ChangeSet { source, trial_ms, .. } = request.changes;
        let mut review = Self::review(areas, &transaction.current, request.changes).await?;
        if source == ChangeSource::File {
            review.notes.extend(note_on_earlier_trials(&transaction.current, &review.edits));
        }

        let is_empty_trial = trial_ms.is_some() && review.edits.is_empty() && review.faults.is_empty();
        let mut committed = self.carry_out(transaction, areas, review).await?;
        if is_empty_trial {
            self.own_trials.lock().handle_request(&self.current(), &[], unix_ms());
            committed.report.trial = Some(TrialId::NONE);
        }
        Ok(committed)
    }

    /// Ends one trial, or all, as far as they concern these areas.
    pub(crate) async fn end_trials(
        &self,
        areas: &[&dyn DefinitionArea],
        verdict: TrialVerdict,
        id: Option<TrialId>,
    ) -> Result<CommittedChange, ApiError> {
        let kinds: Vec<DefinitionKind> = areas.iter().flat_map(|area| area.kinds()).copied().collect();
        let end_request = EndTrialRequest { verdict, kinds: &kinds, id };

        // Hosts that do not answer must not make a confirmation late.
        let place = self.enter_queue().await?;
        let deadline_ms =
            end_request.deadline_ms(&self.current(), unix_ms()).filter(|_| verdict == TrialVerdict::Confirm);
        let timeout_ms = deadline_ms.map(|end_ms| end_ms.saturating_sub(unix_ms() + CONFIRMATION_MARGIN_MS));
        let transaction = self.lock(place, timeout_ms.map(Duration::from_millis)).await?;

        let decision = end_request.decide(&transaction.current, &self.own_trials.lock(), unix_ms())?;
        let (mut committed, failure) = match decision {
            EndTrialOutcome::Idle(reason) => {
                let report = ChangeReport { notes: vec![reason], ..ChangeReport::default() };
                (CommittedChange { report, entries: Vec::new() }, None)
            }
            EndTrialOutcome::End { edits, failure } => {
                let review = self.review_verdict(areas, &transaction.current, verdict, edits).await?;
                (self.carry_out(transaction, areas, review).await?, failure)
            }
        };
        self.own_trials.lock().handle_end_request(&end_request, &self.current(), unix_ms());

        let Some(mut failure) = failure else { return Ok(committed) };
        if id.is_none() {
            failure.why = format!("{}; {}", failure.why, committed.report.notes.swap_remove(0));
        }
        Err(failure)
    }

    /// Adds the notes to edits that end trials. The first says what they do.
    async fn review_verdict(
        &self,
        areas: &[&dyn DefinitionArea],
        current: &Definitions,
        verdict: TrialVerdict,
        edits: Vec<DefinitionEdit>,
    ) -> Result<ProposalReview, ApiError> {
        let done = if verdict == TrialVerdict::Confirm { "confirmed" } else { "rolled back" };
        let keys: BTreeSet<&DefinitionId> = edits.iter().map(DefinitionEdit::key).collect();
        let name = |key: &DefinitionId| if key.kind.is_http() { key.name.clone() } else { key.to_string() };
        let mut notes = vec![format!("{done}: {}", first_names(keys.into_iter().map(name)))];

        let mut authors = BTreeSet::new();
        let mut active = Vec::new();
        for edit in &edits {
            let DefinitionEdit::EndTrial { key, version, .. } = edit else { continue };
            let mut versions = current.entries_of(key).iter().enumerate();
            let Some((place, tried)) = versions.find(|(_, entry)| entry.id() == *version) else { continue };

            let author = &tried.version().author;
            authors.extend((author.host != self.prober.host_info.id).then_some(&author.name));
            active.extend((place == 0).then(|| edit.clone()));
        }

        for area in areas {
            notes.extend(area.verdict_notes(current, &active).await?);
        }
        notes.extend((!authors.is_empty()).then(|| format!("that includes changes made on {}", first_names(authors))));
        Ok(ProposalReview { edits, faults: Vec::new(), notes })
    }

    /// Waits for the write lock.
    pub(crate) async fn begin(&self) -> Result<WriteTransaction, ApiError> {
        self.lock(self.enter_queue().await?, None).await
    }

    /// Has each area check its part of a request. This changes nothing.
    pub(crate) async fn review(
        areas: &[&dyn DefinitionArea],
        current: &Definitions,
        request: ChangeSet,
    ) -> Result<ProposalReview, ApiError> {
        check_bases(areas, current, &request)?;
        let proposal = Proposal::new(current.clone(), request, unix_ms())?;

        let mut review = ProposalReview::default();
        for area in areas {
            if proposal.changes.keys().any(|key| area.kinds().contains(&key.kind)) {
                review.append(area.review(&proposal).await?);
            }
        }
        Ok(review)
    }

    /// Carries out a review's edits, unless it has found errors.
    pub(crate) async fn commit(
        &self,
        transaction: WriteTransaction,
        areas: &[&dyn DefinitionArea],
        review: ProposalReview,
    ) -> Result<ChangeReport, ApiError> {
        Ok(self.carry_out(transaction, areas, review).await?.report)
    }

    /// The same, with the new versions.
    pub(crate) async fn carry_out(
        &self,
        transaction: WriteTransaction,
        areas: &[&dyn DefinitionArea],
        review: ProposalReview,
    ) -> Result<CommittedChange, ApiError> {
        let ProposalReview { edits, faults, mut notes } = review;
        if edits.is_empty() || !faults.is_empty() {
            let report = ChangeReport { faults, notes, ..ChangeReport::default() };
            return Ok(CommittedChange { report, entries: Vec::new() });
        }

        let WriteTransaction { current, lock } = transaction;
        assess_change(&current, || ReviewedChange::Edits(edits.clone())).await?;
        notes.extend(trial::permanence_note(&current, &edits, unix_ms()));
        notes.extend(trial::overlap_note(&current, &edits, unix_ms()));

        let changing = edits.iter().filter(|edit| !trial::is_repetition(&current, edit, unix_ms()));
        let changed: Vec<DefinitionId> = changing.map(|edit| edit.key().clone()).collect();
        check_clocks(&self.prober, &edits).await?;

        // A request that is abandoned must not stop between the disk and the store.
        let is_urgent = may_stop_an_attack(&current, &edits);
        let storing = tokio::spawn(store(Arc::clone(&self.definitions), lock, edits, is_urgent));
        let (lock, entries, mut delivery_notes) = storing.await.map_err(|_| ended("writer of definitions"))??;
        delivery_notes.extend(await_delivery(&self.director, &self.prober).await?);
        drop(lock);

        // A version that repeats a lapsed trial is the acceptance of a loss.
        let mut tried = entries.iter().filter(|entry| !entry.version().is_dismissed);
        let trial = tried.find_map(|entry| entry.trial_name().zip(entry.trial_id()));
        if let Some((id, end_ms)) = trial {
            self.own_trials.lock().handle_request(&current, &entries, unix_ms());
            notes.push(trial::reminder(id, end_ms));
        }

        for area in areas {
            let keys: Vec<DefinitionId> =
                changed.iter().filter(|key| area.kinds().contains(&key.kind)).cloned().collect();
            if !keys.is_empty() {
                notes.extend(area.settle(&keys).await?);
            }
        }
        notes.extend(delivery_notes);
        Ok(CommittedChange { report: ChangeReport { changed, faults, notes, trial: trial.map(|(id, _)| id) }, entries })
    }

    async fn enter_queue(&self) -> Result<OwnedMutexGuard<()>, ApiError> {
        if !self.has_right() {
            return Err(no_right());
        }
        Ok(Arc::clone(&self.queue).lock_owned().await)
    }

    /// Waits for the cluster's write lock. After its `timeout`, it goes ahead with the definitions that this host has.
    async fn lock(&self, place: OwnedMutexGuard<()>, timeout: Option<Duration>) -> Result<WriteTransaction, ApiError> {
        let lock = WriteLockGuard { director: Arc::clone(&self.director), place: Some(place) };
        let locking = self.director.call(|done| DirectorRequest::Definitions(StoreRequest::Lock(done)));

        let current = match timeout {
            Some(timeout) => tokio::time::timeout(timeout, locking).await.unwrap_or_else(|_| Ok(self.current()))?,
            None => locking.await?,
        };
        Ok(WriteTransaction { current, lock })
    }
}

/// Signs, saves and commits edits. Returns their versions, and a note if only `is_urgent` has let them pass a failing disk.
async fn store(
    state: Arc<DefinitionState>,
    lock: WriteLockGuard,
    edits: Vec<DefinitionEdit>,
    is_urgent: impl Future<Output = bool>,
) -> Result<(WriteLockGuard, Vec<Arc<DefinitionEntry>>, Vec<String>), ApiError> {
    let director = &lock.director;
    let file = state.lock_file().await;
    let signed = director.call(|done| DirectorRequest::Definitions(StoreRequest::Sign(edits, done))).await?;
    let entries = signed.map_err(|error| refusal(&error))?;

    let mut next = state.current();
    next.extend(entries.iter().cloned());
    // After a failure one copy may have the refused change, so the saver is woken to write the old state again.
    let saved = file.save(next).await.inspect_err(|_| state.latest.send_modify(|_| ()));

    let mut notes = Vec::new();
    let file = match saved {
        Ok(file) => Some(file),
        Err(error) => {
            if !is_urgent.await {
                return Err(error);
            }
            notes.push(format!("this host could not save the change, and would restart without it: {}", error.why));
            None
        }
    };

    director.call(|done| DirectorRequest::Definitions(StoreRequest::Commit(entries.clone(), done))).await?;
    drop(file);
    Ok((lock, entries, notes))
}

/// Whether edits are urgent by their kind, or only close entry points.
fn may_stop_an_attack(current: &Definitions, edits: &[DefinitionEdit]) -> impl Future<Output = bool> + use<> {
    let surveyed = (!are_urgent(edits)).then(|| only_closes(current.clone(), edits.to_vec()));
    async move {
        match surveyed {
            Some(only_closes) => only_closes.await,
            None => true,
        }
    }
}

/// Makes a pruning request remove the definitions that only a trial has removed so far.
fn repeat_removals(areas: &[&dyn DefinitionArea], current: &Definitions, request: &mut PruneRequest) {
    let now_ms = unix_ms();
    let is_removal = |entry: &DefinitionEntry| {
        let area = areas.iter().find(|area| area.kinds().contains(&entry.key().kind));
        area.is_some_and(|area| area.plain_text(entry, now_ms).is_none())
    };

    let named: BTreeSet<DefinitionId> = request.changes.changes.iter().map(|change| change.key.clone()).collect();
    for key in trial::removed_on_trial(current, is_removal, now_ms) {
        if !named.contains(key) && request.kinds.as_ref().is_none_or(|kinds| kinds.contains(&key.kind)) {
            request.changes.changes.push(DefinitionChange { key: key.clone(), base: BaseVersion::Any, text: None });
        }
    }
}

/// Names the definitions whose trial goes on, because these edits do not touch them.
fn note_on_earlier_trials(current: &Definitions, edits: &[DefinitionEdit]) -> Option<String> {
    let edited: BTreeSet<&DefinitionId> = edits.iter().map(DefinitionEdit::key).collect();
    let on_trial = trial::running(current, unix_ms()).into_iter().flat_map(|trial| trial.keys);

    let names = first_names(on_trial.filter(|key| !edited.contains(key)).map(|key| key.to_string()));
    (!names.is_empty()).then(|| {
        format!("an earlier trial of {names} still ends at its own time, unless you run `overlayctl changes confirm`")
    })
}

/// Refuses a request that was made from other versions than those in effect, or that has a kind which no area knows.
fn check_bases(areas: &[&dyn DefinitionArea], current: &Definitions, request: &ChangeSet) -> Result<(), ApiError> {
    for change in &request.changes {
        let Some(area) = areas.iter().find(|area| area.kinds().contains(&change.key.kind)) else {
            let why = format!("this release cannot change {}", change.key);
            return Err(ApiError::new(Code::Unsupported, UNCHANGED, why, "run `overlayctl upgrade`"));
        };

        let entry = current.current(&change.key);
        let is_current = match change.base {
            BaseVersion::Any => true,
            // The changes of a file are made from the export.
            BaseVersion::Absent if request.source == ChangeSource::File => {
                entry.is_none_or(|entry| !area.is_exported(entry, unix_ms()))
            }
            BaseVersion::Absent => entry.and_then(|entry| area.plain_text(entry, unix_ms())).is_none(),
            BaseVersion::Version(_) | BaseVersion::Lapsed(_) => {
                entry.is_some_and(|entry| base_of(entry, unix_ms()) == change.base)
            }
        };
        if !is_current {
            return Err(refusal(&EditError::Stale(change.key.clone())));
        }
    }
    Ok(())
}
