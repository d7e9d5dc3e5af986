//! The state of the mesh that tasks share, and its file. The coordinator decides what goes into both.

use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_control::ApiError;
use overlay_control::api::{MeshRunState, MeshServiceInfo, MeshStatus, MeshTables};
use overlay_director::coordinator::{ProxyKind, SavedMesh};
use overlay_director::mesh::MeshRequirements;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::process::errors::ended;
use crate::state::coordinator::SharedCoordinator;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

const FILE: &str = "mesh";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct MeshState {
    /// The director's input.
    pub(crate) requirements: watch::Sender<Arc<MeshRequirements>>,
    /// The proxy's tables. Their revision is 0 until this host has heard from the members.
    pub(crate) tables: watch::Sender<Arc<MeshTables>>,
    pub(crate) filter: watch::Sender<FilterState>,
    pub(crate) services: ArcSwap<Vec<MeshServiceInfo>>,
    /// `None` once the host has left its cluster. Only blocking threads lock it.
    file: Mutex<Option<TwoSlotFile>>,
}

/// The packet filter in effect, as far as it concerns the mesh.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct FilterState {
    pub(crate) revision: u64,
    pub(crate) has_request_rules: bool,
}

impl MeshState {
    /// Loads the saved state, and returns it for the coordinator too.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<(Self, SavedMesh), StateFileError> {
        let (file, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let parsed = loaded.map_or(Ok(SavedMesh::default()), |loaded| serde_json::from_slice(&loaded.payload));
        let saved = parsed.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved state of the mesh cannot be read; it is planned anew");
            SavedMesh::default()
        });

        let state = Self {
            requirements: watch::Sender::new(Arc::new(saved.facts.clone())),
            tables: watch::Sender::default(),
            filter: watch::Sender::default(),
            services: ArcSwap::default(),
            file: Mutex::new(Some(file)),
        };
        Ok((state, saved))
    }

    pub(crate) fn status(&self, coordinator: &SharedCoordinator) -> MeshStatus {
        let requirements = Arc::clone(&self.requirements.borrow());
        let connections = coordinator.read().supervisor(ProxyKind::Mesh).connections();
        let failures = coordinator.read().mesh_failures().to_vec();

        MeshStatus {
            proxy: requirements.run,
            addresses: requirements.serving.clone(),
            connections,
            has_request_rules: self.filter.borrow().has_request_rules,
            services: Vec::clone(&self.services.load()),
            failures,
        }
    }

    /// The same for `status`; `None` on a host that needs no proxy.
    pub(crate) fn summary(&self, coordinator: &SharedCoordinator) -> Option<MeshStatus> {
        Some(self.status(coordinator)).filter(|status| status.proxy != MeshRunState::Unneeded)
    }

    /// Saves the state on a blocking thread.
    pub(crate) async fn save(self: &Arc<Self>, saved: SavedMesh) -> Result<(), ApiError> {
        let state = Arc::clone(self);
        let thread = tokio::task::spawn_blocking(move || {
            let payload = serde_json::to_vec(&saved).expect("all keys of maps are strings");
            state.file.lock().as_mut().map_or(Ok(()), |file| file.store(&payload))
        });

        let stored = thread.await.map_err(|_| ended("writer of the mesh"))?;
        stored.map_err(|error| error.to_api())
    }

    /// Removes the file.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(
                cause = %error,
                "the saved state of the mesh remains; remove it before this host joins again"
            );
        }
    }
}
