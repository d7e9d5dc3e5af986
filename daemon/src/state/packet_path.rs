//! The control plane's handles to the packet path.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use overlay_dataplane::service::ServiceTable;
use overlay_dataplane::{Conntrack, ConntrackSelector};
use overlay_forwarder::shared::SharedRef;
use overlay_forwarder::snapshot::Snapshot;
use overlay_forwarder::worker::WorkerPool;
use overlay_wire::Prefix;

use crate::state::fast_path::FastPathHandle;

/// The handles to the threads that carry packets, and to their tables.
#[derive(Debug)]
pub(crate) struct PacketPath {
    /// Shared with the packet path.
    pub(crate) shared: SharedRef,
    pub(crate) workers: WorkerPool,
    /// The flow table.
    pub(crate) conntrack: Arc<Conntrack>,
    /// The kernel's fast path.
    pub(crate) offloader: FastPathHandle,
    /// Whether a recording of flows or a shadow policy runs.
    pub(crate) is_recording: AtomicBool,
}

impl PacketPath {
    /// Whether the names that containers have looked up must outlast a restart: for the rules, or to name the recorded flows.
    pub(crate) fn needs_learned_names(&self) -> bool {
        self.is_recording.load(Relaxed) || self.shared.snapshot.load().tables.policy.depends_on_answers()
    }

    /// Ends the flows and tickets of some addresses, so that their next owners inherit none.
    pub(crate) fn end_flows_of(&self, addresses: &[IpAddr]) {
        for address in addresses {
            let end = Some(Prefix::host(*address));
            self.conntrack.kill(&ConntrackSelector { src: end, ..ConntrackSelector::default() });
            self.conntrack.kill(&ConntrackSelector { dst: end, ..ConntrackSelector::default() });
            self.shared.translator.end_tickets_of(&[*address]);
        }
    }

    /// Applies a snapshot, for the workers and for the flows in the kernel.
    pub(crate) fn apply(&self, snapshot: Arc<Snapshot>) {
        // Request rules are the policy's HTTP (layer 7) rules. A worker closes the connections that predate them.
        let has_request_rules = snapshot.tables.policy.has_request_rules();

        self.shared.snapshot.store(snapshot);
        self.offloader.revise();
        // `waits_for_labels` has one bit for each worker that holds packets until labels arrive.
        if has_request_rules || self.shared.waits_for_labels.load(Ordering::Relaxed) != 0 {
            self.workers.notify_tables_changed();
        }
    }

    /// Applies the table of services, in the same way.
    pub(crate) fn apply_services(&self, services: ServiceTable) {
        self.shared.services.store(Arc::new(services));
        self.offloader.revise();
        self.workers.notify_tables_changed();
    }

    /// The active revision.
    #[must_use]
    pub(crate) fn revision(&self) -> u64 {
        self.shared.snapshot.load().tables.revision
    }

    /// The age of a timestamp given in milliseconds since the start.
    #[must_use]
    pub(crate) fn age_of(&self, millis: u64, now: Instant) -> Option<Duration> {
        (millis > 0).then(|| Duration::from_millis(self.shared.millis(now).saturating_sub(millis)))
    }
}
