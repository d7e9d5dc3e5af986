//! The state of sites that tasks share, and its file. The coordinator decides what goes into both.

use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_control::ApiError;
use overlay_control::api::ProxyTables;
use overlay_director::ProxyRequirements;
use overlay_director::sites::{SiteCheckpoint, SitePlanner, SitesPlan};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::process::errors::ended;
use crate::storage::{StateDir, StateFileError, TwoSlotFile};

pub(crate) const FILE: &str = "sites";
pub(crate) const VERSION: u16 = 2;

#[derive(Debug)]
pub(crate) struct SiteState {
    /// The last plan.
    pub(crate) plan: ArcSwap<SitesPlan>,
    /// Wakes the watch for new entry points after each plan.
    pub(crate) planned: Notify,
    /// Wakes the loopback relay after each plan.
    pub(crate) replanned_relay: Notify,
    /// The director's input.
    pub(crate) requirements: watch::Sender<Arc<ProxyRequirements>>,
    /// The proxy's tables. Their revision is 0 until the first complete plan.
    pub(crate) tables: watch::Sender<Arc<ProxyTables>>,
    /// Only blocking threads lock it, because it is held while planning and saving.
    planner: Mutex<SitePlanner>,
    /// `None` once the host has left its cluster.
    file: Mutex<Option<TwoSlotFile>>,
}

impl SiteState {
    /// Loads the saved state, and returns it for the coordinator too.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<(Self, SiteCheckpoint), StateFileError> {
        let (file, loaded) = TwoSlotFile::open(directory, FILE, VERSION)?;
        let parsed = loaded.map_or(Ok(SiteCheckpoint::default()), |loaded| serde_json::from_slice(&loaded.payload));
        let checkpoint = parsed.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved sites cannot be read; members will resend them");
            SiteCheckpoint::default()
        });

        let state = Self {
            plan: ArcSwap::default(),
            requirements: watch::Sender::new(Arc::new(checkpoint.facts.clone())),
            planned: Notify::new(),
            replanned_relay: Notify::new(),
            tables: watch::Sender::default(),
            planner: Mutex::new(SitePlanner::load(checkpoint.clone())),
            file: Mutex::new(Some(file)),
        };
        Ok((state, checkpoint))
    }

    /// Works with the planner on a blocking thread. `worker` names that thread in the error if it is lost.
    pub(crate) async fn with_planner<T: Send + 'static>(
        self: &Arc<Self>,
        worker: &str,
        work: impl FnOnce(&mut SitePlanner) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let state = Arc::clone(self);
        let thread = tokio::task::spawn_blocking(move || work(&mut state.planner.lock()));
        thread.await.map_err(|_| ended(worker))
    }

    /// Saves the planner's state.
    pub(crate) async fn save(self: &Arc<Self>) -> Result<(), ApiError> {
        let state = Arc::clone(self);
        let save = move |planner: &mut SitePlanner| planner.save(|saved| state.persist(saved));
        self.with_planner("writer of sites", save).await?
    }

    /// Removes the file, so that its names and guards do not reach another cluster.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved sites remain; remove them before this host joins again");
        }
    }

    fn persist(&self, saved: &SiteCheckpoint) -> Result<(), ApiError> {
        let payload = serde_json::to_vec(saved).expect("all keys of maps are strings");
        let stored = self.file.lock().as_mut().map_or(Ok(()), |file| file.store(&payload));
        stored.map_err(|error| error.to_api())
    }
}
