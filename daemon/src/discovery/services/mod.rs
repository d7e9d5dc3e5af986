//! Services on this host: local registrations with their checks.
//!
//! The [`Registry`] holds this host's entries. The director publishes them, merges them with those of other hosts, and
//! shares the result through [`View`]. Checks run separately (`checks.rs`).

mod check_queue;
pub(crate) mod checks;
mod entry;
mod flow_file;
mod flow_log;
mod listener;
mod probe;
mod registry;
mod state;

use std::sync::Arc;

use arc_swap::ArcSwap;
use overlay_services::Watched;
use tokio::sync::watch;

pub use entry::{Attachment, Origin};
pub(crate) use flow_file::ServiceFlowFile;
pub use registry::{Actor, Registry, RegistryError, UnnamedChecks};
pub(crate) use registry::{Homeless, Unreachable};
pub use state::ServiceState;

/// The catalogue as it is now, and a way to wait for the next one.
#[derive(Debug)]
pub struct View {
    latest: ArcSwap<Watched>,
    changed: watch::Sender<u64>,
}

impl View {
    /// Starts with the catalogue `first`.
    #[must_use]
    pub fn new(first: Watched) -> Self {
        Self { latest: ArcSwap::from_pointee(first), changed: watch::Sender::new(0) }
    }

    /// The current catalogue.
    #[must_use]
    pub fn load(&self) -> Arc<Watched> {
        self.latest.load_full()
    }

    /// Replaces the catalogue and notifies subscribers.
    pub(crate) fn store(&self, next: Watched) {
        self.latest.store(Arc::new(next));
        self.changed.send_modify(|count| *count += 1);
    }

    /// Subscribes to changes of the catalogue.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }
}
