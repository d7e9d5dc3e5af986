//! Merges the answers of all nodes, so that a flow that two nodes have seen counts once.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::Timestamp;
use overlay_control::api::{DryRunEffect, DryRunFlow, DryRunResult};
use overlay_control::codes::exit;
use serde::Serialize;

use super::change::PolicyFileChange;
use crate::command::kubernetes::nodes::NodeAnswers;

/// The result for the whole cluster, as `--json` prints it. The numbers are connections.
#[derive(Debug, Default, Serialize)]
pub(super) struct ClusterDryRun {
    /// Whether all nodes have answered and had room for every flow.
    pub(super) complete: bool,
    pub(super) forbidden: Vec<DryRunRow>,
    pub(super) allowed: Vec<DryRunRow>,
    pub(super) unchanged: u64,
    pub(super) decided_by_rules: u64,
    pub(super) unknown_pods: u64,
    pub(super) nodes: BTreeMap<String, HistoryCoverage>,
    /// The nodes that have not answered, and why.
    pub(super) unanswered: BTreeMap<String, String>,
    pub(super) warnings: Vec<String>,
    /// Whether the change may concern what pods send to their own node.
    #[serde(skip)]
    pub(super) concerns_egress: bool,
}

/// Connections between two workloads that the change affects alike.
#[derive(Debug, Clone, Serialize)]
pub(super) struct DryRunRow {
    pub(super) from: String,
    pub(super) to: String,
    pub(super) port: String,
    /// The source and destination of the latest connection.
    addresses: (IpAddr, IpAddr),
    pub(super) names: BTreeSet<String>,
    pub(super) connections: u64,
    pub(super) idle_seconds: u64,
    pub(super) why: String,
}

/// The extent of one node's flow history.
#[derive(Debug, Serialize)]
pub(super) struct HistoryCoverage {
    pub(super) watching_since: Timestamp,
    pub(super) watched_seconds: u64,
    pub(super) not_remembered: u64,
    pub(super) not_listed: u64,
}

impl ClusterDryRun {
    pub(super) fn merge(change: PolicyFileChange, answers: NodeAnswers<DryRunResult>) -> Self {
        let mut policies = change.request.policies.values();
        let concerns_egress = policies.any(|policy| policy.as_ref().is_none_or(|policy| policy.egress.is_some()));
        let mut report = Self { warnings: change.warnings, concerns_egress, ..Self::default() };
        let mut alike: BTreeMap<_, Vec<DryRunFlow>> = BTreeMap::new();
        for (node, answer) in answers {
            let dry_run = match answer {
                Ok(dry_run) => dry_run,
                Err(why) => {
                    report.unanswered.insert(node, why);
                    continue;
                }
            };
            report.unchanged = report.unchanged.saturating_add(dry_run.unchanged);
            report.decided_by_rules = report.decided_by_rules.saturating_add(dry_run.decided_by_rules);
            report.unknown_pods = report.unknown_pods.saturating_add(dry_run.unknown_pods);
            let watch = HistoryCoverage {
                watching_since: dry_run.watching_since,
                watched_seconds: dry_run.watched_seconds,
                not_remembered: dry_run.not_remembered,
                not_listed: dry_run.not_listed,
            };
            report.nodes.insert(node, watch);
            for flow in dry_run.flows {
                let key = [&flow.from, &flow.to, &flow.port, &flow.why].map(String::clone);
                alike.entry((flow.effect, key)).or_default().push(flow);
            }
        }
        for ((effect, _), flows) in alike {
            let rows = match effect {
                DryRunEffect::Forbidden => &mut report.forbidden,
                DryRunEffect::Allowed => &mut report.allowed,
            };
            rows.extend(row(&flows));
        }
        let has_gaps = report.nodes.values().any(|watch| watch.not_remembered > 0 || watch.not_listed > 0);
        report.complete = report.unanswered.is_empty() && !has_gaps;
        report
    }

    pub(super) fn exit_code(&self) -> u8 {
        match (self.forbidden.is_empty(), self.complete) {
            (false, _) => exit::DENIED,
            (true, false) => exit::DEGRADED,
            (true, true) => exit::OK,
        }
    }
}

/// Adds numbers that other machines have sent.
pub(super) fn total(numbers: impl IntoIterator<Item = u64>) -> u64 {
    numbers.into_iter().fold(0, u64::saturating_add)
}

/// Merges several nodes' reports of one flow. Source and destination nodes count the same connections, so the higher
/// of the two totals is used.
fn row(flows: &[DryRunFlow]) -> Option<DryRunRow> {
    let latest = flows.iter().min_by_key(|flow| flow.idle_seconds)?;
    Some(DryRunRow {
        from: latest.from.clone(),
        to: latest.to.clone(),
        port: latest.port.clone(),
        addresses: latest.addresses,
        names: flows.iter().flat_map(|flow| flow.names.clone()).collect(),
        connections: total(flows.iter().map(|flow| flow.sent)).max(total(flows.iter().map(|flow| flow.received))),
        idle_seconds: latest.idle_seconds,
        why: latest.why.clone(),
    })
}
