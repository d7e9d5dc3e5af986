//! The control plane's handles to the packet path.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_dataplane::Conntrack;
use overlay_forwarder::shared::SharedRef;
use overlay_forwarder::worker::Workers;

/// The handles to the threads that carry packets, and to their tables.
#[derive(Debug)]
pub struct PacketPath {
    /// Shared with the packet path.
    pub(crate) shared: SharedRef,
    /// The workers.
    pub(crate) workers: Workers,
    /// The flow table.
    pub(crate) conntrack: Arc<Conntrack>,
    /// The revision of the tables in force.
    pub(crate) revision: AtomicU64,
}

impl PacketPath {
    /// The next revision of the packet path's tables.
    pub(crate) fn next_revision(&self) -> u64 {
        self.revision.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// The revision in force.
    #[must_use]
    pub(crate) fn revision(&self) -> u64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// How long ago something at `millis` after the start was.
    #[must_use]
    pub(crate) fn age_of(&self, millis: u64, now: Instant) -> Option<Duration> {
        (millis > 0).then(|| Duration::from_millis(self.shared.millis(now).saturating_sub(millis)))
    }
}
