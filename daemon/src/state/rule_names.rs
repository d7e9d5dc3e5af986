//! The file with the last known meaning of the names in rules.

use std::sync::Arc;

use overlay_director::NameMemory;
use parking_lot::Mutex;

use crate::storage::{StateDir, StateFileError, TwoSlotFile};

const FILE: &str = "rule-names";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct RuleNames {
    /// The memory of the last run.
    pub(crate) loaded: Arc<NameMemory>,
    queue: Mutex<SaveQueue>,
    /// `None` once the host has left its cluster.
    file: Mutex<Option<TwoSlotFile>>,
}

#[derive(Debug)]
struct SaveQueue {
    newest: Arc<NameMemory>,
    /// Whether a thread is about to write it.
    is_awaited: bool,
    has_failed: bool,
}

impl RuleNames {
    /// Loads the file.
    ///
    /// # Errors
    /// When it is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateFileError> {
        let (file, saved) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let parsed = saved.map_or(Ok(NameMemory::default()), |saved| serde_json::from_slice(&saved.payload));
        let loaded = Arc::new(parsed.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved names of rules cannot be read; members will resend them");
            NameMemory::default()
        }));
        let queue = SaveQueue { newest: Arc::clone(&loaded), is_awaited: false, has_failed: false };
        Ok(Self { loaded, queue: Mutex::new(queue), file: Mutex::new(Some(file)) })
    }

    /// Saves the memory in the background, if it has changed or the last attempt has failed.
    pub(crate) fn save(self: &Arc<Self>, memory: &Arc<NameMemory>) {
        let mut queue = self.queue.lock();
        if Arc::ptr_eq(&queue.newest, memory) && !queue.has_failed {
            return;
        }
        queue.newest = Arc::clone(memory);
        if !std::mem::replace(&mut queue.is_awaited, true) {
            let names = Arc::clone(self);
            tokio::task::spawn_blocking(move || names.write());
        }
    }

    fn write(&self) {
        let mut file = self.file.lock();
        let mut queue = self.queue.lock();
        queue.is_awaited = false;
        let memory = Arc::clone(&queue.newest);
        drop(queue);

        let payload = serde_json::to_vec(&*memory).expect("all keys of maps are strings");
        let failure = file.as_mut().and_then(|file| file.store(&payload).err());
        let had_failed = std::mem::replace(&mut self.queue.lock().has_failed, failure.is_some());
        if let Some(error) = failure.filter(|_| !had_failed) {
            tracing::warn!(cause = %error, "the names of rules are active but not saved yet");
        }
    }

    /// Removes the file, so that it does not reach another cluster.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved names of rules remain; remove them before this host joins again");
        }
    }
}
