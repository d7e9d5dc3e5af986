//! The coordinator of sites and the mesh, shared between its task and those that feed it.
//!
//! Its lock is never held while planning or saving, so a proxy's requests do not wait for either.

use std::collections::BTreeMap;
use std::ops::Deref;

use overlay_control::ApiError;
use overlay_director::ClockReading;
use overlay_director::coordinator::{Coordinator, CoordinatorAction, CoordinatorInput, HostState, WriteId};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::process::errors::ended;

#[derive(Debug)]
pub(crate) struct SharedCoordinator {
    coordinator: Mutex<Coordinator>,
    updated: Notify,
    /// The requests that wait until their writes are active.
    writers: Mutex<BTreeMap<WriteId, oneshot::Sender<()>>>,
}

impl SharedCoordinator {
    pub(crate) fn new(coordinator: Coordinator) -> Self {
        Self { coordinator: Mutex::new(coordinator), updated: Notify::new(), writers: Mutex::default() }
    }

    /// Locks the coordinator for reading.
    pub(crate) fn read(&self) -> impl Deref<Target = Coordinator> {
        self.coordinator.lock()
    }

    /// Feeds the coordinator, and wakes its task for an iteration.
    pub(crate) fn update<T>(&self, feed: impl FnOnce(&mut Coordinator) -> T) -> T {
        let result = feed(&mut self.coordinator.lock());
        self.updated.notify_one();
        result
    }

    pub(crate) fn notify(&self, input: CoordinatorInput) {
        self.update(|coordinator| coordinator.handle_input(input));
    }

    /// Waits for an update.
    pub(crate) async fn updated(&self) {
        self.updated.notified().await;
    }

    /// Runs one iteration, and returns its actions. Only the coordinator's task calls this.
    pub(crate) fn run_iteration(&self, host: &HostState, now: ClockReading) -> Vec<CoordinatorAction> {
        let mut coordinator = self.coordinator.lock();
        coordinator.run_due_work(host, now);
        std::iter::from_fn(|| coordinator.poll_action()).collect()
    }

    /// Returns the names that are due for a lookup. Only the coordinator's task calls this.
    pub(crate) fn poll_lookups(&self, now: ClockReading) -> Vec<String> {
        self.coordinator.lock().poll_lookups(now.instant)
    }

    /// Waits until the definitions that were just written to the store are active.
    pub(crate) async fn apply_write(&self) -> Result<(), ApiError> {
        let (reply, applied) = oneshot::channel();
        self.update(|coordinator| self.writers.lock().insert(coordinator.handle_write(), reply));
        applied.await.map_err(|_| ended("planner of sites"))
    }

    /// Replies to this write and all earlier ones.
    pub(crate) fn acknowledge_writes(&self, last: WriteId) {
        let mut writers = self.writers.lock();
        while let Some(writer) = writers.first_entry()
            && *writer.key() <= last
        {
            // The request may have timed out.
            let _ = writer.remove().send(());
        }
    }

    /// Gives every waiting request an error.
    pub(crate) fn abandon_writes(&self) {
        self.writers.lock().clear();
    }
}
