//! The shared state of edge addresses: the definitions with their file, and the director's last report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwap;
use overlay_control::api::EdgeReport;
use overlay_director::edge_imports;
use overlay_services::edge::LegacyEdgeStore;
use overlay_wire::definition::VersionAuthor;
use parking_lot::Mutex;

use crate::state::definitions::DefinitionState;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

const FILE: &str = "edge";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct EdgeState {
    /// The director's copy of the active definitions. It is saved for releases up to 0.3.0.
    pub(crate) legacy_store: Mutex<LegacyEdgeStore>,
    /// Whether the legacy store has changed since it was saved.
    pub(crate) is_unsaved: AtomicBool,
    /// The director's last report.
    pub(crate) report: ArcSwap<EdgeReport>,
    /// How often this host has begun to announce an address.
    pub(crate) takeovers: AtomicU64,
    /// `None` once the host has left its cluster.
    file: Mutex<Option<TwoSlotFile>>,
}

impl EdgeState {
    /// Loads the file, and imports it into the cluster's definitions. `host` is this host.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(
        directory: &Arc<StateDir>,
        definitions: &DefinitionState,
        host: &VersionAuthor,
    ) -> Result<Self, StateFileError> {
        let (file, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let saved = loaded.map_or(Ok(Vec::new()), |loaded| serde_json::from_slice(&loaded.payload));
        let saved = saved.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved edge addresses cannot be read; members will resend them");
            Vec::new()
        });
        let legacy_store = LegacyEdgeStore::load(saved);
        definitions.import(edge_imports(&legacy_store, host));

        Ok(Self {
            legacy_store: Mutex::new(legacy_store),
            is_unsaved: AtomicBool::new(false),
            report: ArcSwap::default(),
            takeovers: AtomicU64::new(0),
            file: Mutex::new(Some(file)),
        })
    }

    /// Saves the legacy store. It waits for the disk.
    pub(crate) fn save(&self) {
        let mut file = self.file.lock();
        let legacy_store = self.legacy_store.lock().clone();
        if let Err(error) = store(file.as_mut(), &legacy_store) {
            tracing::warn!(cause = %error, "the edge addresses are active but not saved yet");
            self.is_unsaved.store(true, Relaxed);
        }
    }

    /// Removes the file, so that the definitions do not reach another cluster.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved edge addresses remain; remove them before this host joins again");
        }
    }
}

fn store(file: Option<&mut TwoSlotFile>, legacy_store: &LegacyEdgeStore) -> Result<(), StateFileError> {
    let payload = serde_json::to_vec(&legacy_store.saved()).expect("definitions have only string keys");
    file.map_or(Ok(()), |file| file.store(&payload))
}
