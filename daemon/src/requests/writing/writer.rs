//! Carries out a change of definitions: lock, review, sign, save, commit, and wait for the members' receipts.
//!
//! A change is on this host's disk before it is in force anywhere. So whatever a command has acknowledged outlasts a crash.
//! The exception is a change of only the policy or grants, or the removal of a device: it may be needed to stop an attack,
//! so a full disk only causes a note.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_control::api::{Base, ChangeReport, ChangeSet, ChangeSource, Done, Pruning};
use overlay_control::{ApiError, Code, first_names};
use overlay_definitions::proposal::{Proposal, Review, base_of, check_pruning, no_right, refusal};
use overlay_definitions::trial::{self, Verdict};
use overlay_routing::definitions::{Definitions, Edit, EditError, Entry};
use overlay_wire::definition::{Key, Kind};
use tokio::sync::{Mutex, OwnedMutexGuard};

use super::area::Area;
use super::clock_skew::check_clocks;
use crate::changes::director_handle::{Change, DirectorHandle, StoreRequest};
use crate::discovery::services::ServiceState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::peers::ask::Prober;
use crate::state::definitions::DefinitionState;

const UNCHANGED: &str = "nothing was changed";

#[derive(Debug)]
pub(crate) struct DefinitionWriter {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) prober: Arc<Prober>,
    pub(crate) service_state: Arc<ServiceState>,
    /// This host makes one change at a time.
    pub(crate) queue: Arc<Mutex<()>>,
    /// The last time at which a request for a trial had nothing to change, unless a trial has begun here since.
    pub(crate) unchanged_at_ms: parking_lot::Mutex<Option<u64>>,
}

/// This host's turn to change definitions.
pub(crate) struct Transaction {
    /// The newest definitions.
    pub(crate) current: Definitions,
    lock: WriteLock,
    /// Whether it is meant to end trials, so that this needs no note.
    is_verdict: bool,
}

/// The cluster's write lock, which is released when this is dropped.
struct WriteLock {
    director: Arc<DirectorHandle>,
    place: Option<OwnedMutexGuard<()>>,
}

impl Drop for WriteLock {
    fn drop(&mut self) {
        let director = Arc::clone(&self.director);
        let place = self.place.take();
        tokio::spawn(async move {
            let _ = director.changes.send(Change::Definitions(StoreRequest::Unlock)).await;
            drop(place);
        });
    }
}

impl DefinitionWriter {
    /// Returns the definitions in force.
    pub(crate) fn current(&self) -> Definitions {
        self.definitions.current()
    }

    /// Whether this host has the right to change definitions.
    pub(crate) fn has_right(&self) -> bool {
        self.service_state.may_define.load(Relaxed)
    }

    /// Makes all changes of a request, or none.
    pub(crate) async fn write(&self, areas: &[&dyn Area], request: ChangeSet) -> Result<ChangeReport, ApiError> {
        self.prune(areas, Pruning { changes: request, kinds: Some(Vec::new()), kept: Vec::new() }).await
    }

    /// The same, unless the pruned kinds have definitions that the request's sender has not seen.
    pub(crate) async fn prune(&self, areas: &[&dyn Area], request: Pruning) -> Result<ChangeReport, ApiError> {
        let place = self.enter_queue().await?;
        // Most requests that have waited behind a change of the same definition end here, without asking the cluster.
        check_bases(areas, &self.current(), &request.changes)?;

        let transaction = self.lock(place).await?;
        if request.kinds.as_ref().is_none_or(|kinds| !kinds.is_empty()) {
            let existing = areas.iter().flat_map(|area| area.export(&transaction.current, unix_ms()).into_keys());
            check_pruning(&request, &existing.collect::<Vec<_>>()).map_err(|error| refusal(&error))?;
        }

        let ChangeSet { source, trial_ms, .. } = request.changes;
        let mut review = Self::review(areas, &transaction.current, request.changes).await?;
        if trial_ms.is_some() {
            *self.unchanged_at_ms.lock() = (review.edits.is_empty() && review.faults.is_empty()).then(unix_ms);
        }
        if source == ChangeSource::File {
            review.notes.extend(note_on_earlier_trials(&transaction.current, &review.edits));
        }

        self.commit(transaction, areas, review).await
    }

    /// Ends all trials of these areas.
    pub(crate) async fn end_trials(&self, areas: &[&dyn Area], verdict: Verdict) -> Result<Done, ApiError> {
        let transaction = Transaction { is_verdict: true, ..self.begin().await? };
        let now_ms = unix_ms();
        let mut review = Review::default();
        for area in areas {
            review.append(area.end_trials(&transaction.current, verdict, now_ms).await?);
        }

        if review.edits.is_empty() && review.faults.is_empty() {
            let kinds: Vec<Kind> = areas.iter().flat_map(|area| area.kinds()).copied().collect();
            trial::check_idle(&transaction.current, &kinds, *self.unchanged_at_ms.lock(), now_ms)?;
            let note = "nothing is on trial, because the last change was in force already".to_owned();
            return Ok(Done { changed: false, notes: vec![note] });
        }

        let done = if verdict == Verdict::Confirm { "confirmed" } else { "taken back" };
        let name = |key: &Key| if key.kind.is_http() { key.name.clone() } else { key.to_string() };
        review.notes.insert(0, format!("{done}: {}", first_names(review.edits.iter().map(Edit::key).map(name))));

        let own = self.prober.host_facts.id;
        let ended = review.edits.iter().filter_map(|edit| transaction.current.current(edit.key()));
        let authors = ended.map(|entry| &entry.version().author).filter(|author| author.host != own);
        let others = first_names(authors.map(|author| &author.name).collect::<BTreeSet<_>>());
        review.notes.extend((!others.is_empty()).then(|| format!("that includes changes made on {others}")));

        self.commit(transaction, areas, review).await?.into_done()
    }

    /// Waits for this host's turn.
    pub(crate) async fn begin(&self) -> Result<Transaction, ApiError> {
        self.lock(self.enter_queue().await?).await
    }

    /// Begins a change without waiting for other hosts. A confirmation does that, because its trial could end meanwhile.
    pub(crate) async fn begin_urgently(&self) -> Result<Transaction, ApiError> {
        let lock = WriteLock { director: Arc::clone(&self.director), place: Some(self.enter_queue().await?) };
        Ok(Transaction { current: self.current(), lock, is_verdict: true })
    }

    /// Has each area check its part of a request. This changes nothing.
    pub(crate) async fn review(
        areas: &[&dyn Area],
        current: &Definitions,
        request: ChangeSet,
    ) -> Result<Review, ApiError> {
        check_bases(areas, current, &request)?;
        let proposal = Proposal::new(current.clone(), request, unix_ms())?;

        let mut review = Review::default();
        for area in areas {
            if proposal.changes.keys().any(|key| area.kinds().contains(&key.kind)) {
                review.append(area.review(&proposal).await?);
            }
        }
        Ok(review)
    }

    /// Carries out a review's edits, unless it has found mistakes.
    pub(crate) async fn commit(
        &self,
        transaction: Transaction,
        areas: &[&dyn Area],
        review: Review,
    ) -> Result<ChangeReport, ApiError> {
        let Review { edits, faults, mut notes } = review;
        if edits.is_empty() || !faults.is_empty() {
            return Ok(ChangeReport { changed: Vec::new(), faults, notes });
        }

        if !transaction.is_verdict {
            notes.extend(trial::permanence_note(&transaction.current, &edits, unix_ms()));
        }

        let changed: Vec<Key> = edits.iter().map(|edit| edit.key().clone()).collect();
        // Older releases go by the time of writing alone, except for these kinds.
        if changed.iter().any(|key| {
            !matches!(
                key.kind,
                Kind::POLICY
                    | Kind::NETWORK
                    | Kind::GRANT
                    | Kind::DEVICE
                    | Kind::HOST
                    | Kind::KEPT_GUARDS
                    | Kind::SHADOW_POLICY
            )
        }) {
            check_clocks(&self.prober.ask_clocks().await)
                .map_err(|error| ApiError { what: UNCHANGED.into(), ..error })?;
        }

        // A request that is abandoned must not stop between the disk and the store.
        let storing = tokio::spawn(store(Arc::clone(&self.definitions), transaction.lock, edits));
        let delivery_notes = storing.await.map_err(|_| ended("writer of definitions"))??;

        for area in areas {
            let keys: Vec<Key> = changed.iter().filter(|key| area.kinds().contains(&key.kind)).cloned().collect();
            if !keys.is_empty() {
                notes.extend(area.settle(&keys).await?);
            }
        }
        notes.extend(delivery_notes);
        Ok(ChangeReport { changed, faults, notes })
    }

    async fn enter_queue(&self) -> Result<OwnedMutexGuard<()>, ApiError> {
        if !self.has_right() {
            return Err(no_right());
        }
        Ok(Arc::clone(&self.queue).lock_owned().await)
    }

    async fn lock(&self, place: OwnedMutexGuard<()>) -> Result<Transaction, ApiError> {
        let lock = WriteLock { director: Arc::clone(&self.director), place: Some(place) };
        let current = self.director.call(|done| Change::Definitions(StoreRequest::Lock(done))).await?;
        Ok(Transaction { current, lock, is_verdict: false })
    }
}

/// Signs, saves and commits edits. Returns notes about the members that have not saved them.
async fn store(state: Arc<DefinitionState>, lock: WriteLock, edits: Vec<Edit>) -> Result<Vec<String>, ApiError> {
    let director = &lock.director;
    let file = state.lock_file().await;
    let signed = director.call(|done| Change::Definitions(StoreRequest::Sign(edits, done))).await?;
    let entries = signed.map_err(|error| refusal(&error))?;

    let mut next = state.current();
    next.extend(entries.iter().cloned());
    // After a failure one copy may have the refused change, so the saver is woken to write the old state again.
    let saved = file.save(next).await.inspect_err(|_| state.latest.send_modify(|_| ()));

    let mut notes = Vec::new();
    let file = match saved {
        Ok(file) => Some(file),
        Err(error) if entries.iter().all(|entry| may_stop_an_attack(entry)) => {
            notes.push(format!("this host could not save the change, and would restart without it: {}", error.why));
            None
        }
        Err(error) => return Err(error),
    };

    director.call(|done| Change::Definitions(StoreRequest::Commit(entries, done))).await?;
    drop(file);
    notes.extend(director.call(|done| Change::Definitions(StoreRequest::AwaitReceipts(done))).await?);
    Ok(notes)
}

fn may_stop_an_attack(entry: &Entry) -> bool {
    match entry.key().kind {
        Kind::DEVICE => entry.version().content.text.is_none(),
        kind => matches!(kind, Kind::POLICY | Kind::GRANT),
    }
}

/// Names the definitions whose trial goes on, because these edits do not touch them.
fn note_on_earlier_trials(current: &Definitions, edits: &[Edit]) -> Option<String> {
    let edited: BTreeSet<&Key> = edits.iter().map(Edit::key).collect();
    let on_trial = trial::running(current, unix_ms()).into_iter().flat_map(|trial| trial.keys);

    let names = first_names(on_trial.filter(|key| !edited.contains(key)).map(|key| key.to_string()));
    (!names.is_empty()).then(|| {
        format!("an earlier trial of {names} still ends at its own time, unless you run `overlayctl changes confirm`")
    })
}

/// Refuses a request that was made from other versions than those in force, or that has a kind which no area knows.
fn check_bases(areas: &[&dyn Area], current: &Definitions, request: &ChangeSet) -> Result<(), ApiError> {
    for change in &request.changes {
        let Some(area) = areas.iter().find(|area| area.kinds().contains(&change.key.kind)) else {
            let why = format!("this release cannot change {}", change.key);
            return Err(ApiError::new(Code::Unsupported, UNCHANGED, why, "run `overlayctl upgrade`"));
        };

        let entry = current.current(&change.key);
        let is_current = match change.base {
            Base::Any => true,
            // The changes of a file are made from the export.
            Base::Absent if request.source == ChangeSource::File => {
                entry.is_none_or(|entry| !area.is_exported(entry, unix_ms()))
            }
            Base::Absent => entry.and_then(|entry| area.plain_text(entry, unix_ms())).is_none(),
            Base::Version(_) | Base::Lapsed(_) => entry.is_some_and(|entry| base_of(entry, unix_ms()) == change.base),
        };
        if !is_current {
            return Err(refusal(&EditError::Stale(change.key.clone())));
        }
    }
    Ok(())
}
