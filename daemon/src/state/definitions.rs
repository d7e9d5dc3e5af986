//! The cluster's definitions as other tasks see them, and their state file.

use std::sync::Arc;

use overlay_control::ApiError;
use overlay_routing::definitions::{Definitions, FileError, Import};
use tokio::sync::{Mutex, OwnedMutexGuard, watch};

use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::storage::{Slots, StateDir, StateError};

const FILE: &str = "definitions";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct DefinitionState {
    /// The driver publishes the definitions here.
    pub(crate) latest: watch::Sender<Snapshot>,
    file: Arc<Mutex<File>>,
}

/// The definitions, with gossip's number for them.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    pub(crate) definitions: Definitions,
    pub(crate) generation: u64,
}

#[derive(Debug)]
struct File {
    /// `None` once the host has left its cluster.
    slots: Option<Slots>,
    cluster: [u8; 32],
    /// The definitions on disk; `None` after a failed write.
    contents: Option<Definitions>,
}

/// The sole right to write the file. Take it before reading the definitions to save, so that older ones never replace newer ones.
pub(crate) struct FileLock(OwnedMutexGuard<File>);

impl DefinitionState {
    /// Loads the file.
    ///
    /// # Errors
    /// When it is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>, cluster: [u8; 32]) -> Result<Self, StateError> {
        let (slots, loaded) = Slots::open(directory, FILE, VERSION)?;
        let definitions = match loaded.map(|loaded| Definitions::decode(&loaded.payload, &cluster)) {
            Some(Ok(definitions)) => definitions,
            Some(Err(FileError::Malformed(error))) => {
                return Err(StateError::Damaged { path: directory.file(FILE), why: error.to_string() });
            }
            Some(Err(error @ FileError::OtherCluster)) => {
                tracing::warn!(cause = %error, "the saved definitions are not used");
                Definitions::without_file()
            }
            None => Definitions::without_file(),
        };

        let file = File { slots: Some(slots), cluster, contents: Some(definitions.clone()) };
        Ok(Self {
            latest: watch::Sender::new(Snapshot { definitions, generation: 0 }),
            file: Arc::new(Mutex::new(file)),
        })
    }

    pub(crate) fn current(&self) -> Definitions {
        self.latest.borrow().definitions.clone()
    }

    /// Adds the definitions from a state file of an older release. Call it before gossip starts.
    pub(crate) fn import(&self, imports: impl IntoIterator<Item = Import>) {
        self.latest.send_modify(|snapshot| snapshot.definitions.import(imports, unix_ms()));
    }

    pub(crate) async fn lock_file(&self) -> FileLock {
        FileLock(Arc::clone(&self.file).lock_owned().await)
    }

    /// Removes the file, so that the definitions do not reach another cluster.
    pub(crate) async fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().await.slots.take().map(|mut slots| slots.erase()) {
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

impl File {
    fn write(&mut self, definitions: Definitions) -> Result<(), StateError> {
        let is_saved = self
            .contents
            .take()
            .is_some_and(|saved| saved == definitions || saved.is_empty() && definitions.is_empty());
        if !is_saved && let Some(slots) = &mut self.slots {
            slots.store(&definitions.encode(&self.cluster))?;
        }

        self.contents = Some(definitions);
        Ok(())
    }
}
