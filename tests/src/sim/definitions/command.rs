//! An administrator's command, with the steps of `overlayctl` and of the daemon's writer. A host can crash between any two.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::ChangeSource;
use overlay_director::Now;
use overlay_director::definitions::{Proposal, Verdict, end_trials};
use overlay_routing::definitions::{Definitions, Edit, EditError, Entry};
use overlay_routing::gossip::{Delivery, Gossip};
use overlay_wire::HostId;
use overlay_wire::definition::{Key, Kind};

use super::model::{Case, Model};
use super::texts::{MODULUS, number_in, text_of};
use crate::sim::machine::HostConfig;

/// The length of a trial.
const TRIAL: Duration = Duration::from_secs(4);

/// The purpose of a command.
#[derive(Debug, Clone)]
pub(crate) enum Intent {
    /// Reads definitions, and adds to their numbers. A missing one counts as zero.
    Increase(Vec<Key>, u8),
    /// The same on trial.
    Try(Vec<Key>, u8),
    Remove(Vec<Key>),
    EndTrials(Verdict),
    /// Accepts all losses.
    Accept,
    /// Restores the first lost version.
    Restore,
}

pub(super) struct Command {
    pub(super) intent: Intent,
    /// Whether its author has saved the change. Otherwise the answer says so.
    pub(super) is_saved: bool,
    step: Step,
}

/// The next step of a command.
enum Step {
    Read,
    /// Holds the definitions that the command has read.
    AwaitLock(Definitions),
    Sign(Vec<Edit>),
    Save(Vec<Arc<Entry>>),
    Commit(Vec<Arc<Entry>>),
    AwaitReceipts(Vec<Arc<Entry>>),
}

pub(super) enum Progress {
    Running,
    /// The command was refused, or had nothing to do.
    Unchanged,
    Acknowledged(Vec<Arc<Entry>>, BTreeMap<HostId, Delivery>),
}

impl Command {
    pub(super) fn new(intent: Intent) -> Self {
        Self { intent, is_saved: false, step: Step::Read }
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
        model: &mut Model,
        now: Now,
    ) -> Progress {
        self.step = match &self.step {
            Step::Read => {
                gossip.request_write_lock(now.instant);
                Step::AwaitLock(gossip.definitions().clone())
            }
            Step::AwaitLock(_) if !gossip.may_write(now.instant) => return Progress::Running,
            Step::AwaitLock(read) => Step::Sign(self.intent.edits(read, gossip.definitions(), now.unix_ms)),
            Step::Sign(edits) if edits.is_empty() => return Progress::Unchanged,
            Step::Sign(edits) => match gossip.sign_edits(edits.clone(), now.unix_ms) {
                Ok(entries) => {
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
                Err(_) => return Progress::Unchanged,
            },
            Step::Save(entries) => {
                let mut next = gossip.definitions().clone();
                next.extend(entries.iter().cloned());
                self.is_saved = disk.save_definitions(&next);

                // A full disk does not stop a change of the policy alone.
                if !self.is_saved && entries.iter().any(|entry| entry.key().kind != Kind::POLICY) {
                    model.cases.push(Case::DiskFull);
                    return Progress::Unchanged;
                }
                Step::Commit(entries.clone())
            }
            Step::Commit(entries) => {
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
}

impl Intent {
    /// Returns its edits. `overlayctl` makes them from what it has `read`, and the daemon from the `newest` definitions.
    fn edits(&self, read: &Definitions, newest: &Definitions, now_ms: u64) -> Vec<Edit> {
        let proposal = |base: &Definitions| Proposal {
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
                increase(&Proposal { trial_ms, ..proposal(read) }, keys, *amount)
            }
            Self::Remove(keys) => keys.iter().filter_map(|key| proposal(newest).edit(key, None)).collect(),
            Self::EndTrials(verdict) => end_trials(newest, &Kind::ALL, *verdict, now_ms),
            Self::Accept => newest.lost(now_ms).map(|lost| dismissal(lost)).collect(),
            Self::Restore => {
                let Some(lost) = newest.lost(now_ms).next() else { return Vec::new() };
                let write = proposal(newest).edit(lost.key(), lost.text_at(now_ms).map(str::to_owned));
                write.into_iter().chain([dismissal(lost)]).collect()
            }
        }
    }
}

fn increase(proposal: &Proposal, keys: &[Key], amount: u8) -> Vec<Edit> {
    let mut edits = Vec::new();
    for key in keys {
        let number = proposal.current.text(key, proposal.now_ms).map_or(0, |text| number_in(key.kind, text));
        edits.extend(proposal.edit(key, Some(text_of(key.kind, (number + amount) % MODULUS))));
    }
    edits
}

fn dismissal(lost: &Entry) -> Edit {
    Edit::Dismiss { key: lost.key().clone(), version: lost.id() }
}
