//! Services on this host: local registrations with their checks.
//!
//! The [`ServiceRegistry`] holds this host's entries. The director publishes them, merges them with those of other hosts, and
//! shares the result through [`CatalogueView`]. Checks run separately (`checks.rs`).

mod check_queue;
pub(crate) mod checks;
mod entry;
mod flow_file;
mod flow_log;
mod listener;
mod probe;
pub(crate) mod registry;
mod state;

use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_services::IndexedCatalogue;
use tokio::sync::watch;

pub(crate) use entry::{OwningEndpoint, RegistrationSource};
pub(crate) use flow_file::ServiceFlowFile;
pub(crate) use registry::{OrphanedInstance, UnreachableReason};
pub(crate) use registry::{RegistryActor, RegistryError, ServiceRegistry, UnnamedChecks};
pub(crate) use state::ServiceState;

/// The catalogue as it is now, and a way to wait for the next one.
#[derive(Debug)]
pub(crate) struct CatalogueView {
    latest: ArcSwap<IndexedCatalogue>,
    changed: watch::Sender<u64>,
}

impl CatalogueView {
    /// Starts with the catalogue `first`.
    #[must_use]
    pub(crate) fn new(first: IndexedCatalogue) -> Self {
        Self { latest: ArcSwap::from_pointee(first), changed: watch::Sender::new(0) }
    }

    /// The current catalogue.
    #[must_use]
    pub(crate) fn load(&self) -> Arc<IndexedCatalogue> {
        self.latest.load_full()
    }

    /// Replaces the catalogue and notifies subscribers.
    pub(crate) fn store(&self, next: IndexedCatalogue) {
        self.latest.store(Arc::new(next));
        self.changed.send_modify(|count| *count += 1);
    }

    /// Subscribes to changes of the catalogue.
    #[must_use]
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}
