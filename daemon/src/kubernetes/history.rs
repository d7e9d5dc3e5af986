//! Drains the workers' flow events and the containers' DNS query events, and passes them to their consumers:
//!
//! - `flow watch`, the log of recent flows and drops. It also gets the refused DNS queries.
//! - The recorder, which saves flows and DNS queries only if somebody has asked for a recording or a shadow policy.
//! - The flow history of a Kubernetes node: the last hour of flows, with the pods at both ends.
//!
//! The task also logs connections that passed only because a network policy is in audit mode, and asks other nodes
//! about pods that appear in flows but are unknown here.
//!
//! The work is done on a blocking thread, because the director shares its thread with every task.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use overlay_dataplane::history::{AuditLine, FlowObserver, HistorySnapshot};
use overlay_dataplane::policy::FLOW_EVENT_DELAY;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::names::DnsQueryEventQueue;
use crate::flow_watch::{FlowRecorder, FlowWatcher};
use crate::health::events::EventLog;
use crate::process::clock::aligned_tick;
use crate::state::packet_path::PacketPath;

/// The longest time between two steps.
const TICK: Duration = Duration::from_secs(1);
/// The most waits for unknown pods before the history is read.
const MAX_POD_WAITS: usize = 4;
const POD_WAIT: Duration = Duration::from_millis(200);
/// The kind of the events.
const AUDIT_EVENT: &str = "network-policy-audit";

/// The flows that this node has seen.
#[derive(Debug, Default)]
pub(crate) struct FlowHistory {
    /// Absent while there are no pod policies. Only blocking threads lock it.
    observer: Mutex<Option<FlowObserver>>,
    /// The observer's count of audited flows, by direction.
    audited: [AtomicU64; 2],
    /// Held during a dry run of network policies, which copies the history and compiles all policies twice.
    pub(crate) dry_run_lock: Arc<tokio::sync::Mutex<()>>,
}

impl FlowHistory {
    /// How many new connections passed only because a policy is in audit mode, at egress and at ingress.
    pub(crate) fn audited(&self) -> [u64; 2] {
        self.audited.each_ref().map(|count| count.load(Relaxed))
    }
}

/// Keeps the history up to date.
#[derive(Debug, Clone)]
pub(crate) struct HistoryTask {
    /// The director, which asks other nodes for their pods.
    pub(crate) director: Arc<DirectorHandle>,
    /// The log for audit events.
    pub(crate) events: EventLog,
    pub(crate) flow_watch: Arc<FlowWatcher>,
    pub(crate) history: Arc<FlowHistory>,
    /// Refused DNS queries, and answered ones too while a recording runs.
    pub(crate) lookups: Arc<DnsQueryEventQueue>,
    pub(crate) recorder: Arc<FlowRecorder>,
    pub(crate) packet_path: Arc<PacketPath>,
}

/// Whether a step searches the flow table even if that is not due.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ScanMode {
    WhenDue,
    Now,
}

impl HistoryTask {
    /// Runs until `stop` is set.
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        let (mut had_pod_policy, mut has_flow_events) = (false, false);
        loop {
            let has_pod_policy = self.packet_path.shared.snapshot.load().tables.policy.pod_policy().is_some();
            if has_pod_policy || had_pod_policy || has_flow_events {
                self.step(ScanMode::WhenDue).await;
            }
            had_pod_policy = has_pod_policy;
            has_flow_events = tokio::select! {
                _ = stop.changed() => return,
                // `sightings` holds the flow events that the workers have reported.
                () = self.packet_path.shared.sightings.arrival() => true,
                // The pause keeps a flood of refused queries from taking a thread.
                () = async { self.lookups.arrival.notified().await; sleep(FLOW_EVENT_DELAY).await } => true,
                () = aligned_tick(TICK) => false,
            };
        }
    }

    /// Copies the history, with the flows up to this call. Returns `None` if this host has no pod policies.
    pub(crate) async fn snapshot(&self) -> Option<HistorySnapshot> {
        sleep(2 * FLOW_EVENT_DELAY).await;
        let mut awaits_pods = self.step(ScanMode::Now).await;
        for _ in 0..MAX_POD_WAITS {
            if awaits_pods {
                sleep(POD_WAIT).await;
                awaits_pods = self.step(ScanMode::WhenDue).await;
            }
        }
        let history = Arc::clone(&self.history);
        let snapshot = move || history.observer.lock().as_ref().map(|observer| observer.recall(Instant::now()));
        spawn_blocking(snapshot).await.ok().flatten()
    }

    /// Returns whether pods are still awaited.
    async fn step(&self, scan: ScanMode) -> bool {
        let task = self.clone();
        spawn_blocking(move || task.step_blocking(scan)).await.unwrap_or(false)
    }

    fn step_blocking(&self, scan: ScanMode) -> bool {
        let PacketPath { shared, conntrack, .. } = &*self.packet_path;
        let mut observer = self.history.observer.lock();
        let ((batches, lost), snapshot, now) = (shared.sightings.take(), shared.snapshot.load_full(), Instant::now());
        let (dns_queries, lost_dns_queries) = self.lookups.take();
        self.flow_watch.record(&batches, lost, &snapshot.tables);
        self.flow_watch.record_refusals(&dns_queries, &snapshot.tables);
        self.recorder.handle_flow_events(&batches, lost + lost_dns_queries, &dns_queries);
        let Some(pod_policy) = snapshot.tables.policy.pod_policy() else {
            *observer = None;
            return false;
        };
        let observer = observer.get_or_insert_with(|| FlowObserver::new(now));
        batches.iter().for_each(|batch| observer.handle_flow_events(batch, pod_policy, now));
        observer.handle_missed(lost, now);
        if scan == ScanMode::Now {
            observer.scan(&snapshot.tables, conntrack, now);
        }
        observer.handle_timeout(&snapshot.tables, conntrack, now);
        let needed = observer.poll_pod_queries(now);
        if !needed.is_empty() {
            // If the director is busy, they are asked for again later.
            let _ = self.director.changes.try_send(DirectorRequest::AskPods(needed));
        }
        for line in observer.poll_audit(pod_policy, now) {
            match line {
                AuditLine::Flow { subject, cause } => self.events.info(AUDIT_EVENT, Some(&subject), cause),
                AuditLine::LeftOut(count) => {
                    self.events.warn(AUDIT_EVENT, None, format!("{count} more connections were not logged"));
                }
            }
        }
        self.history.audited.iter().zip(observer.audited()).for_each(|(shown, count)| shown.store(count, Relaxed));
        observer.awaits_pods()
    }
}
