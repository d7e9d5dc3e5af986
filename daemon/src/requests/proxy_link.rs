//! The parts of the conversation with a proxy that sites and the mesh share: reports, and taps (live views of requests).

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{ProxyReport, Response, TapBatch};
use overlay_director::coordinator::{Coordinator, ProxyKind, ReportAck};
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::requests::done;
use crate::state::coordinator::SharedCoordinator;

/// How long a proxy's watch waits for new tables.
pub(super) const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a tap waits for requests.
const TAP_TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct ProxyLink {
    kind: ProxyKind,
    coordinator: Arc<SharedCoordinator>,
    /// Notified when requests for a tap have arrived.
    lines: Notify,
}

impl ProxyLink {
    pub(super) fn new(kind: ProxyKind, coordinator: &Arc<SharedCoordinator>) -> Self {
        Self { kind, coordinator: Arc::clone(coordinator), lines: Notify::new() }
    }

    /// Gives the coordinator a report through `handle`, and returns the reply to the proxy.
    pub(super) fn report(
        &self,
        report: ProxyReport,
        handle: impl FnOnce(&mut Coordinator, ProxyReport) -> ReportAck,
    ) -> Response {
        let has_lines = !report.lines.is_empty();
        let ack = self.coordinator.update(|coordinator| handle(coordinator, report));
        if has_lines {
            self.lines.notify_waiters();
        }

        done(ack == ReportAck::StateMissing, Vec::new())
    }

    /// Reads the proxy's requests after `from`, and waits a moment if there are none.
    pub(super) async fn tap(&self, from: Option<u64>) -> TapBatch {
        let read = || self.coordinator.update(|coordinator| coordinator.handle_tap(self.kind, from, Instant::now()));

        let arrival = self.lines.notified();
        let tapped = read();
        if from != Some(tapped.next) {
            return tapped;
        }

        let _ = timeout(TAP_TIMEOUT, arrival).await;
        read()
    }
}
