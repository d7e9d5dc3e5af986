//! Answers `overlayctl kubernetes policy try` for this node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use overlay_control::api::{DryRunEffect, DryRunFlow, DryRunRequest, DryRunResult, Response};
use overlay_control::{ApiError, Code};
use overlay_dataplane::history::{
    ChangeEffect, DryRunFinding, HistorySnapshot, WINDOW, describe_traffic, try_policies,
};
use overlay_wire::kubernetes::policy::PolicyTables;

use crate::kubernetes::{HistoryTask, KubernetesState};
use crate::process::errors::internal;

/// The most flows of an answer, which keeps it near 300 KiB. The command holds the answers of a thousand nodes.
const MAX_FLOWS: usize = 1000;

pub(crate) async fn run(
    history_task: &HistoryTask,
    state: &KubernetesState,
    request: DryRunRequest,
) -> Result<Response, ApiError> {
    let guard = Arc::clone(&history_task.history.dry_run_lock).lock_owned().await;
    let snapshot = history_task.snapshot().await;
    let tables = state.receiver.lock().tables().policy().cloned();
    let (Some(snapshot), Some(tables)) = (snapshot, tables) else {
        return Err(ApiError::new(
            Code::Unsupported,
            "this host keeps no history of flows",
            "it does not enforce network policies: it is not a node, or its agent has not sent any tables with policies",
            "`overlayctl status` on the node says what is wrong",
        ));
    };
    let work = move || {
        // The lock is held until the work ends, even if the caller hangs up.
        let _guard = guard;
        // Despite its name, this response is a dry run: no policy is applied.
        Response::PolicyTrial(evaluate(&tables, request, snapshot))
    };
    tokio::task::spawn_blocking(work).await.map_err(|error| internal("the policies could not be tried", error))
}

fn evaluate(tables: &PolicyTables, request: DryRunRequest, snapshot: HistorySnapshot) -> DryRunResult {
    let HistorySnapshot { watched, flows, missed } = snapshot;
    let dry_run = try_policies(tables, request.policies, request.nodes, flows);
    let (mut listed, mut not_listed) = (BTreeMap::<_, DryRunFlow>::new(), 0);
    for finding in dry_run.findings {
        let (connections, flow) = (finding.flow.connections, to_api_flow(finding));
        let key = (flow.effect, [&flow.from, &flow.to, &flow.port, &flow.why].map(String::clone));
        if let Some(known) = listed.get_mut(&key) {
            (known.sent, known.received) = (known.sent + flow.sent, known.received + flow.received);
            if flow.idle_seconds < known.idle_seconds {
                (known.idle_seconds, known.addresses) = (flow.idle_seconds, flow.addresses);
            }
        } else if listed.len() < MAX_FLOWS {
            listed.insert(key, flow);
        } else {
            not_listed += connections;
        }
    }
    DryRunResult {
        watching_since: SystemTime::now().checked_sub(watched).unwrap_or(SystemTime::UNIX_EPOCH).into(),
        watched_seconds: watched.min(WINDOW).as_secs(),
        flows: listed.into_values().collect(),
        unchanged: dry_run.unchanged,
        decided_by_rules: dry_run.decided_by_rules,
        unknown_pods: dry_run.unknown_pods,
        not_remembered: missed,
        not_listed,
    }
}

fn to_api_flow(DryRunFinding { flow, effect, why }: DryRunFinding) -> DryRunFlow {
    DryRunFlow {
        effect: match effect {
            ChangeEffect::Forbidden => DryRunEffect::Forbidden,
            ChangeEffect::Allowed => DryRunEffect::Allowed,
        },
        from: flow.from.to_string(),
        to: flow.to.to_string(),
        port: describe_traffic(flow.tuple.protocol, flow.tuple.dst_port),
        addresses: (flow.tuple.src, flow.tuple.dst),
        names: flow.names,
        sent: if flow.from.is_own() { flow.connections } else { 0 },
        received: if flow.to.is_own() { flow.connections } else { 0 },
        idle_seconds: flow.idle.as_secs(),
        why,
    }
}
