//! The cluster's definitions as other tasks see them, and their state files.

use std::sync::Arc;

use overlay_control::ApiError;
use overlay_routing::definitions::{DefinitionFileError, Definitions, ImportedVersion};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

const FILE: &str = "definitions";
const TRIALS_FILE: &str = "trials";
const VERSION: u16 = 1;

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
    /// `None` once the host has left its cluster.
    slots: Option<TwoSlotFile>,
    /// The ends of the trials on this host. They have a file of their own, so that an older release still reads the other.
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
        let mut definitions = match loaded.map(|loaded| Definitions::decode(&loaded.payload, &cluster)) {
            Some(Ok(definitions)) => definitions,
            Some(Err(DefinitionFileError::Malformed(error))) => {
                return Err(StateFileError::Damaged { path: directory.file(FILE), why: error.to_string() });
            }
            Some(Err(error @ DefinitionFileError::OtherCluster)) => {
                tracing::warn!(cause = %error, "the saved definitions are not used");
                Definitions::without_file()
            }
            None => Definitions::without_file(),
        };

        let (trial_slots, loaded) = TwoSlotFile::open(directory, TRIALS_FILE, VERSION)?;
        let saved_trials = loaded.map(|loaded| loaded.payload.to_vec()).unwrap_or_default();
        definitions.decode_trials(&saved_trials);

        let file = DefinitionFiles {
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

    /// Adds the definitions from a state file of an older release. Call it before gossip starts.
    pub(crate) fn import(&self, imports: impl IntoIterator<Item = ImportedVersion>) {
        self.latest.send_modify(|snapshot| snapshot.definitions.import(imports, unix_ms()));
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
