//! The flows that a host has seen, and the verdicts of other policies on them.
//!
//! All histories keep the workers' flow events in one kind of table. None of this runs on the packet path.
//!
//! - On request, any host keeps an [`ActiveRecording`] for days, and another of the flows that a shadow policy would refuse. [`suggest`]
//!   makes rules of them, and [`replay`] shows them to the filter of another policy.
//! - On a Kubernetes node, the [`FlowObserver`] always keeps the last hour, with the pods at both ends as they were, and reports the flows
//!   that only pass because a policy is on audit. [`try_policies`] shows them to other network policies.

mod audit;
mod callers;
mod dry_run;
mod ends;
mod interleave;
mod naming;
#[cfg(test)]
mod properties;
mod recording;
mod replay;
mod store;
mod suggest;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use audit::AuditLine;
pub use callers::describe_caller;
pub use dry_run::{ChangeEffect, DryRunFinding, NodeDryRun, try_policies};
pub use ends::{HistoryEnd, PodProfile, describe_traffic};
pub use naming::{HostRecording, selector_of_container};
pub use recording::{ActiveRecording, BaselineFilters, DescribeOutcome, FlowDescription, MAX_IDLE, SCAN_INTERVAL};
pub use replay::{ReplayReport, ReplayedFlows, findings, replay, replay_all};
pub use store::{RememberedFlow, WINDOW};
pub use suggest::{PolicySuggestion, SuggestionContext, SuggestionScope, suggest, suggest_in};

use crate::conntrack::{Conntrack, FlowSnapshot};
use crate::flow_state::FlowState;
use crate::path;
use crate::policy::pod_policy::{CompiledPodPolicy, FlowAge};
use crate::policy::{DecidingPolicy, FlowEventBatch, FlowTuple};
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::PacketOrigin;
use audit::AuditLog;
use store::{FlowObservation, HistoryStore};

/// How often the flow table is searched for long connections, and the store for entries that are too old.
const SCAN_EVERY: Duration = Duration::from_secs(60);
/// The active time after which a connection counts as long. Shorter ones are covered by their flow event.
const LONG_CONNECTION: Duration = Duration::from_secs(5);
/// The interval between requests for an unknown pod.
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// The most addresses that are asked for within [`ASK_AGAIN_AFTER`].
const MAX_POD_REQUESTS: usize = 1024;

/// Watches the flows of one node.
#[derive(Debug)]
pub struct FlowObserver {
    since: Instant,
    store: HistoryStore,
    audit: AuditLog,
    next_scan: Instant,
    /// The addresses of unknown pods, and when each was asked for.
    requested_at: BTreeMap<IpAddr, Instant>,
}

/// A copy of what a [`FlowObserver`] remembers.
#[derive(Debug)]
pub struct HistorySnapshot {
    /// The time since observation began, which may exceed the history's window.
    pub watched: Duration,
    /// The flows of the last hour.
    pub flows: Vec<RememberedFlow>,
    /// How many connections of the last hour found no room.
    pub missed: u64,
}

impl FlowObserver {
    /// Begins to watch.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self {
            since: now,
            store: HistoryStore::new(now),
            audit: AuditLog::new(now),
            next_scan: now,
            requested_at: BTreeMap::new(),
        }
    }

    /// Records a worker's flow events. `pod_policy` is the active one.
    pub fn handle_flow_events(&mut self, batch: &FlowEventBatch, pod_policy: &CompiledPodPolicy, now: Instant) {
        let Some(earlier) = &batch.gates else { return };
        self.store.count_missed(batch.missed, now);
        for event in &batch.sightings {
            let tuple = &event.tuple;
            self.store.insert(
                [pod_policy, earlier],
                tuple,
                event.fate.decider,
                FlowObservation::Opened(event.count),
                now,
            );
            if event.fate.decider == DecidingPolicy::Gates {
                let has_ended = |address| pod_policy.pod(address).is_none() && earlier.pod(address).is_some();
                let pod_policy = if has_ended(tuple.src) || has_ended(tuple.dst) { earlier } else { pod_policy };
                self.audit.handle_new_flows(pod_policy, tuple, event.count, now);
            }
        }
    }

    /// Counts connections whose flow events were lost on the way here.
    pub fn handle_missed(&mut self, connections: u64, now: Instant) {
        self.store.count_missed(connections, now);
    }

    /// Runs the work that is due. Call it about once a second, and after flow events.
    pub fn handle_timeout(&mut self, tables: &PacketTables, conntrack: &Conntrack, now: Instant) {
        let Some(pod_policy) = tables.policy.pod_policy() else { return };
        self.store.resolve(pod_policy, now);
        if now >= self.next_scan {
            self.scan(tables, conntrack, now);
        }
        if let Some(before) = self.audit.poll_review(pod_policy, now) {
            conntrack.visit_flows(now, |flow| {
                if is_open(flow)
                    && flow.idle < WINDOW
                    && deciding_policy(tables, &flow.tuple) != Some(DecidingPolicy::Rules)
                {
                    self.audit.handle_live_flow([pod_policy, &before], &flow.tuple, now);
                }
            });
        }
    }

    /// Notes the long connections that were used lately, and expires old entries.
    ///
    /// An idle connection is left out, because its entry may have outlived its pod, whose address another pod has now.
    pub fn scan(&mut self, tables: &PacketTables, conntrack: &Conntrack, now: Instant) {
        let Some(pod_policy) = tables.policy.pod_policy() else { return };
        self.next_scan = now + SCAN_EVERY;
        self.store.expire(now);
        let observed_within = now.saturating_duration_since(self.since).min(WINDOW);
        conntrack.visit_flows(now, |flow| {
            if flow.idle <= 2 * SCAN_EVERY && flow.age.saturating_sub(flow.idle) >= LONG_CONNECTION && is_open(flow) {
                let count = FlowObservation::Alive { idle: flow.idle, uncounted: (flow.age > observed_within).into() };
                // The pod policy waits for labels only after the rules have passed the flow on.
                let deciding_policy = deciding_policy(tables, &flow.tuple).unwrap_or(DecidingPolicy::Gates);
                self.store.insert([pod_policy, pod_policy], &flow.tuple, deciding_policy, count, now);
            }
        });
    }

    /// The addresses of unknown pods whose details should be requested now.
    pub fn poll_pod_queries(&mut self, now: Instant) -> Vec<IpAddr> {
        self.requested_at.retain(|_, at| now.saturating_duration_since(*at) < ASK_AGAIN_AFTER);
        let unknown = self.audit.take_unknown().into_iter().chain(self.store.unknown());
        let mut needed = Vec::new();
        for address in unknown {
            if self.requested_at.len() < MAX_POD_REQUESTS && !self.requested_at.contains_key(&address) {
                self.requested_at.insert(address, now);
                needed.push(address);
            }
        }
        needed
    }

    /// Whether an answer about a pod may still be on its way.
    #[must_use]
    pub fn awaits_pods(&self) -> bool {
        self.store.has_unresolved()
    }

    /// The lines for the audit log.
    pub fn poll_audit(&mut self, pod_policy: &Arc<CompiledPodPolicy>, now: Instant) -> Vec<AuditLine> {
        self.audit.poll_lines(pod_policy, now)
    }

    /// How many new connections passed only because a policy is on audit, at egress and at ingress.
    #[must_use]
    pub fn audited(&self) -> [u64; 2] {
        self.audit.counts
    }

    /// Copies the history.
    #[must_use]
    pub fn recall(&self, now: Instant) -> HistorySnapshot {
        let watched = now.saturating_duration_since(self.since);
        HistorySnapshot { watched, flows: self.store.snapshot(now), missed: self.store.missed(now) }
    }
}

/// Whether a flow of the table may carry more packets.
fn is_open(flow: &FlowSnapshot) -> bool {
    matches!(flow.state, FlowState::Established | FlowState::FinWait | FlowState::Replied | FlowState::Unreplied)
}

/// The decider of a tracked flow; `None` while labels are missing.
fn deciding_policy(tables: &PacketTables, tuple: &FlowTuple) -> Option<DecidingPolicy> {
    let origin = if let Some(OwnerLocation::Peer(peer)) = tables.owner(tuple.src) {
        PacketOrigin::Peer(peer)
    } else {
        PacketOrigin::Tun
    };
    let Ok(path) = path::find(tables, origin, tuple.src, tuple.dst) else { return Some(DecidingPolicy::Rules) };
    let ends = (path.from, path.to);
    tables.policy.decider(tuple, tables.policy.decide_aged(tuple, ends, path.labels, FlowAge::Established), ends)
}
