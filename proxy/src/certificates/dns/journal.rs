//! The records that may exist at the provider, and the schedule for removing them.
//!
//! Each has a file of its own, because two processes overlap during an upgrade.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{OwnedRwLockReadGuard, OwnedRwLockWriteGuard, RwLock};
use tokio::time::Instant;

use super::error::DnsError;
use super::record::ChallengeRecord;
use crate::clock::unix_ms;
use crate::digest;
use crate::status::{MAX_SHOWN, problem};
use crate::storage::StateDirectory;

/// The wait before a record is removed whose creation got no response. The request may still be under way.
const UNCONFIRMED_DELAY: Duration = Duration::from_secs(30);
/// The delays after consecutive failures to remove a record.
const RETRY_DELAYS_S: [u64; 5] = [5, 30, 120, 600, 3600];
/// The age from which a record is given up, once it has gone through all these delays.
const MAX_AGE_MS: u64 = 3 * 86_400_000;
/// With more records than this, one failure is enough for that.
const MAX_RECORDS: usize = 1024;

pub(super) struct RecordJournal {
    storage: StateDirectory,
    /// By the name of the file.
    entries: Mutex<BTreeMap<String, JournalEntry>>,
}

/// Keeps a record in the DNS. Dropping it has the record removed in the background.
#[derive(Debug)]
pub(crate) struct TxtRecordGuard {
    _use: OwnedRwLockReadGuard<()>,
}

/// Keeps orders from creating a record while it is being removed.
pub(super) struct RemovalGuard {
    pub(super) record: ChallengeRecord,
    _exclusion: OwnedRwLockWriteGuard<()>,
}

#[derive(Serialize, Deserialize)]
struct SavedRecord {
    record: ChallengeRecord,
    created_ms: u64,
}

struct JournalEntry {
    saved: SavedRecord,
    users: Arc<RwLock<()>>,
    /// The earliest time for its removal.
    due: Instant,
    failures: usize,
    last_error: Option<DnsError>,
}

impl RecordJournal {
    pub(super) fn new(storage: StateDirectory) -> Self {
        Self { storage, entries: Mutex::default() }
    }

    /// Takes over the records of earlier processes.
    pub(super) fn load(&self) {
        for saved in self.storage.load_all::<SavedRecord>() {
            self.entries.lock().entry(file_name(&saved.record)).or_insert_with(|| JournalEntry::new(saved));
        }
    }

    pub(super) fn contains(&self, record: &ChallengeRecord) -> bool {
        self.storage.load::<SavedRecord>(&file_name(record)).is_some()
    }

    /// Saves a record that is about to be created. If it is being removed, this waits for that first.
    pub(super) async fn insert(&self, record: &ChallengeRecord) -> io::Result<TxtRecordGuard> {
        let file = file_name(record);
        let users = self.entries.lock().get(&file).map(|entry| Arc::clone(&entry.users)).unwrap_or_default();
        let guard = TxtRecordGuard { _use: Arc::clone(&users).read_owned().await };

        let saved = SavedRecord { record: record.clone(), created_ms: unix_ms() };
        self.storage.save(&file, &saved)?;
        self.entries
            .lock()
            .insert(file, JournalEntry { users, due: Instant::now() + UNCONFIRMED_DELAY, ..JournalEntry::new(saved) });
        Ok(guard)
    }

    /// Notes that the provider has created a record.
    pub(super) fn confirm(&self, record: &ChallengeRecord) {
        if let Some(entry) = self.entries.lock().get_mut(&file_name(record)) {
            entry.due = Instant::now();
        }
    }

    pub(super) fn remove(&self, record: &ChallengeRecord) {
        let file = file_name(record);
        self.storage.remove(&file);
        self.entries.lock().remove(&file);
    }

    /// The record that has been due the longest, among those that no order needs.
    pub(super) fn next_removal(&self) -> Option<RemovalGuard> {
        let entries = self.entries.lock();
        let mut due: Vec<&JournalEntry> = entries.values().filter(|entry| entry.due <= Instant::now()).collect();
        due.sort_by_key(|entry| entry.due);

        due.into_iter().find_map(|entry| {
            let exclusion = Arc::clone(&entry.users).try_write_owned().ok()?;
            Some(RemovalGuard { record: entry.saved.record.clone(), _exclusion: exclusion })
        })
    }

    /// Schedules the next attempt after a failed removal, or gives up.
    pub(super) fn postpone(&self, record: &ChallengeRecord, error: DnsError) {
        let mut entries = self.entries.lock();
        let is_full = entries.len() > MAX_RECORDS;
        let Some(entry) = entries.get_mut(&file_name(record)) else { return };

        let is_old = unix_ms().saturating_sub(entry.saved.created_ms) > MAX_AGE_MS;
        if is_full || (is_old && entry.failures >= RETRY_DELAYS_S.len()) {
            drop(entries);
            tracing::warn!(name = record.name, value = record.value(), %error, "a challenge's record is left in the DNS");
            return self.remove(record);
        }

        entry.due = Instant::now() + Duration::from_secs(RETRY_DELAYS_S[entry.failures.min(RETRY_DELAYS_S.len() - 1)]);
        entry.failures += 1;
        entry.last_error = Some(error);
    }

    /// Ends the delays after failures.
    pub(super) fn retry_now(&self) {
        for entry in self.entries.lock().values_mut().filter(|entry| entry.failures > 0) {
            entry.due = Instant::now();
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        self.entries.lock().values().filter_map(JournalEntry::problem).take(MAX_SHOWN).collect()
    }
}

impl JournalEntry {
    fn new(saved: SavedRecord) -> Self {
        Self { saved, users: Arc::default(), due: Instant::now(), failures: 0, last_error: None }
    }

    fn problem(&self) -> Option<Problem> {
        let error = self.last_error.as_ref()?;
        let record = &self.saved.record;

        let what = format!("the TXT record \"{}\" may be left at {}", record.value(), record.name);
        let next = format!("{}; the proxy tries to remove it for three days", error.advice());
        Some(problem(ProblemCode::SiteCertificate, what, error, next))
    }
}

fn file_name(record: &ChallengeRecord) -> String {
    format!("{:016x}", digest::short(&[&record.name, &record.key_authorization]))
}
