//! The shared state of the mesh, and its file.

use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_control::api::{MeshRun, MeshServiceInfo, MeshStatus, MeshTables};
use overlay_director::mesh::MeshFacts;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::link::{Endpoint, MeshLink};
use crate::storage::{Slots, StateDir, StateError};

const FILE: &str = "mesh";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct MeshState {
    /// The director's input.
    pub(crate) facts: watch::Sender<Arc<MeshFacts>>,
    /// The proxy's tables. Their revision is 0 until this host has heard from the members.
    pub(crate) tables: watch::Sender<Arc<MeshTables>>,
    /// The revision of the filter in force, and whether it has rules about requests.
    pub(crate) filter: watch::Sender<(u64, bool)>,
    pub(crate) link: Mutex<MeshLink>,
    pub(super) list: ArcSwap<Vec<MeshServiceInfo>>,
    /// Notified when requests for a tap have arrived.
    pub(crate) lines: Notify,
    pub(crate) wake: Notify,
    /// `None` once the host has left its cluster. Only blocking threads lock it.
    file: Mutex<Option<Slots>>,
}

/// The contents of the file. Without them a restarted daemon would balance by connection for a moment, against the services' rules.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Saved {
    pub(super) facts: MeshFacts,
    pub(super) proxies: Vec<Endpoint>,
}

impl MeshState {
    /// Loads the saved state.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateError> {
        let (file, loaded) = Slots::open(directory, FILE, VERSION)?;
        let saved = loaded.map_or(Ok(Saved::default()), |loaded| serde_json::from_slice(&loaded.payload));
        let Saved { facts, proxies } = saved.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved state of the mesh cannot be read; it is planned anew");
            Saved::default()
        });
        Ok(Self {
            facts: watch::Sender::new(Arc::new(facts)),
            tables: watch::Sender::default(),
            filter: watch::Sender::default(),
            link: Mutex::new(MeshLink::new(proxies)),
            list: ArcSwap::default(),
            lines: Notify::new(),
            wake: Notify::new(),
            file: Mutex::new(Some(file)),
        })
    }

    pub(crate) fn status(&self) -> MeshStatus {
        let facts = Arc::clone(&self.facts.borrow());
        MeshStatus {
            proxy: facts.run,
            addresses: facts.serving.clone(),
            connections: self.link.lock().connections(),
            has_request_rules: self.filter.borrow().1,
            services: Vec::clone(&self.list.load()),
        }
    }

    /// The same for `status`; `None` on a host that needs no proxy.
    pub(crate) fn summary(&self) -> Option<MeshStatus> {
        Some(self.status()).filter(|status| status.proxy != MeshRun::Unneeded)
    }

    /// Saves the state. It waits for the disk.
    pub(super) fn save(&self, saved: &Saved) -> Result<(), StateError> {
        let payload = serde_json::to_vec(saved).expect("all keys of maps are strings");
        self.file.lock().as_mut().map_or(Ok(()), |file| file.store(&payload))
    }

    /// Removes the file.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved state of the mesh remains; remove it before this host joins again");
        }
    }
}
