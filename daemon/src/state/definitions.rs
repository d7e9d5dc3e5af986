//! The cluster's definitions as other tasks see them, and their state files.

use std::sync::Arc;

use overlay_control::ApiError;
use overlay_routing::definitions::{DefinitionFileError, Definitions};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::process::errors::ended;
use crate::storage::{LoadedState, StateDir, StateFileError, TwoSlotFile};

pub(crate) const FILE: &str = "definitions";
const TRIALS_FILE: &str = "trials";
pub(crate) const VERSION: u16 = 2;
const TRIALS_VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct DefinitionState {
    /// The driver publishes the definitions here.
    pub(crate) latest: watch::Sender<DefinitionSnapshot>,
    file: Arc<Mutex<DefinitionFiles>>,
}

/// The definitions, with gossip's number for them.
#[derive(Debug, Clone, Default)]
pub(crate) struct DefinitionSnapshot {
    pub(crate) definitions: Definitions,
    pub(crate) generation: u64,
}

#[derive(Debug)]
struct DefinitionFiles {
    directory: Arc<StateDir>,
    /// `None` once the host has left its cluster.
    slots: Option<TwoSlotFile>,
    /// The ends of the trials on this host.
    trial_slots: TwoSlotFile,
    saved_trials: Vec<u8>,
    cluster: [u8; 32],
    /// The definitions on disk; `None` after a failed write.
    contents: Option<Definitions>,
}

/// The sole right to write the file. Take it before reading the definitions to save, so that older ones never replace newer ones.
pub(crate) struct FileLock(OwnedMutexGuard<DefinitionFiles>);

impl DefinitionState {
    /// Loads the file.
    ///
    /// # Errors
    /// When it is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>, cluster: [u8; 32]) -> Result<Self, StateFileError> {
        let (slots, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let mut definitions = decode(directory, loaded.as_ref(), &cluster)?;

        let (trial_slots, loaded) = TwoSlotFile::open(directory, TRIALS_FILE, TRIALS_VERSION)?;
        let saved_trials = loaded.map(|loaded| loaded.payload.to_vec()).unwrap_or_default();
        definitions.decode_trials(&saved_trials);

        let file = DefinitionFiles {
            directory: Arc::clone(directory),
            slots: Some(slots),
            trial_slots,
            saved_trials,
            cluster,
            contents: Some(definitions.clone()),
        };
        Ok(Self {
            latest: watch::Sender::new(DefinitionSnapshot { definitions, generation: 0 }),
            file: Arc::new(Mutex::new(file)),
        })
    }

    pub(crate) fn current(&self) -> Definitions {
        self.latest.borrow().definitions.clone()
    }

    /// Has the saver look at the files again.
    pub(crate) fn wake_saver(&self) {
        self.latest.send_modify(|_| {});
    }

    pub(crate) async fn lock_file(&self) -> FileLock {
        FileLock(Arc::clone(&self.file).lock_owned().await)
    }

    /// Removes the file, so that the definitions do not reach another cluster.
    pub(crate) async fn erase(&self) {
        let mut file = self.file.lock().await;
        if let Some(Err(error)) = file.slots.take().map(|mut slots| slots.erase().and(file.trial_slots.erase())) {
            tracing::error!(cause = %error, "the saved definitions remain; remove them before this host joins again");
        }
    }
}

impl FileLock {
    /// Writes the definitions on a blocking thread, unless they are on disk already.
    pub(crate) async fn save(mut self, definitions: Definitions) -> Result<Self, ApiError> {
        let writing = tokio::task::spawn_blocking(move || self.0.write(definitions).map(|()| self));
        writing.await.map_err(|_| ended("writer of definitions"))?.map_err(|error| error.to_api())
    }
}

impl DefinitionFiles {
    fn write(&mut self, definitions: Definitions) -> Result<(), StateFileError> {
        let is_saved = self
            .contents
            .take()
            .is_some_and(|saved| saved == definitions || saved.is_empty() && definitions.is_empty());
        if !is_saved {
            self.directory.await_release();
        }
        // The definitions may be those of a migration that has not reached the disk yet.
        self.directory.write_staged()?;

        if !is_saved && let Some(slots) = &mut self.slots {
            slots.store(&definitions.encode(&self.cluster))?;

            let trials = definitions.encode_trials();
            if trials != self.saved_trials {
                self.trial_slots.store(&trials)?;
                self.saved_trials = trials;
            }
        }

        self.contents = Some(definitions);
        Ok(())
    }
}

/// Reads the contents of the file. Those of another cluster count as none.
pub(crate) fn decode(
    directory: &StateDir,
    loaded: Option<&LoadedState>,
    cluster: &[u8; 32],
) -> Result<Definitions, StateFileError> {
    match loaded.map(|loaded| Definitions::decode(&loaded.payload, cluster)) {
        Some(Ok(definitions)) => Ok(definitions),
        Some(Err(DefinitionFileError::Malformed(error))) => {
            Err(StateFileError::Damaged { path: directory.file(FILE), why: error.to_string() })
        }
        Some(Err(error @ DefinitionFileError::OtherCluster)) => {
            tracing::warn!(cause = %error, "the saved definitions are not used");
            Ok(Definitions::default())
        }
        None => Ok(Definitions::default()),
    }
}
