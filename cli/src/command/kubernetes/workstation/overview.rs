//! `overlayctl kubernetes status` for a whole cluster: each node's own view, beside what Kubernetes says about it, and the gateway.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{DataState, OverallHealth, Problem, Status};
use overlay_control::codes::exit;
use serde::Serialize;
use serde_json::{Value, json};

use super::gateway::GatewayOverview;
use crate::command::kubernetes::kubectl::Kubectl;
use crate::command::kubernetes::nodes::{self, OverlayPods};
use crate::command::kubernetes::objects::{NAMESPACE, items, name, network_unavailable, readiness, some_of, text};
use crate::command::status;
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

/// One node. The first three are absent if its daemon did not answer.
#[derive(Debug, Serialize)]
struct NodeOverview {
    health: Option<OverallHealth>,
    version: Option<String>,
    peers: Option<PeerCounts>,
    name: String,
    ready: bool,
    network_unavailable: bool,
    problems: Vec<Problem>,
}

#[derive(Debug, Serialize)]
struct PeerCounts {
    up: usize,
    all: usize,
}

/// A cluster that has only the gateway has no `pods`. Only the gateway decides the exit code.
pub(super) fn print(output: &mut Output, kubectl: &Kubectl, pods: Option<&OverlayPods>) -> CliResult {
    let nodes = pods.map(|pods| ask_nodes(kubectl, pods)).transpose()?;
    let gateway = GatewayOverview::examine(kubectl);
    let code = gateway.as_ref().map_or(exit::OK, GatewayOverview::exit_code);

    if output.json {
        let shown = json!({ "network": nodes.is_some(), "nodes": nodes.unwrap_or_default(), "gateway": gateway });
        output.object("kubernetes-nodes", &shown)?;
        return Ok(code);
    }

    match &nodes {
        Some(nodes) => print_nodes(output, nodes)?,
        None => output.line("the overlay's network is not installed, so the nodes are not checked")?,
    }
    if let Some(gateway) = &gateway {
        output.line("")?;
        gateway.print(output)?;
    }
    Ok(code)
}

fn ask_nodes(kubectl: &Kubectl, pods: &OverlayPods) -> Result<Vec<NodeOverview>, CliError> {
    let objects = kubectl.get(&["nodes"])?;
    let mut answers = nodes::ask_each::<Status>(kubectl, &objects, pods, &["--json", "status"], &Arc::from([]));
    nodes::ensure_permitted(&answers)?;
    Ok(items(&objects)
        .iter()
        .filter_map(|object| Some(describe(object, pods, answers.remove(name(object))?)))
        .collect())
}

fn print_nodes(output: &mut Output, nodes: &[NodeOverview]) -> Result<(), CliError> {
    let mut table = TextTable::new(&["NODE", "HEALTH", "VERSION", "PEERS UP", "CONDITION"]);
    // A fault of the cluster is reported by every node, and is shown once.
    let mut problems: BTreeMap<(&str, &str, &str), (&Problem, Vec<&str>)> = BTreeMap::new();
    for node in nodes {
        let condition = match (node.ready, node.network_unavailable) {
            (_, true) => "NetworkUnavailable",
            (true, false) => "Ready",
            (false, false) => "NotReady",
        };
        table.row(vec![
            node.name.clone(),
            node.health.map_or("no answer".to_owned(), |health| text(&json!(health)).to_owned()),
            units::or_dash(node.version.clone()),
            units::or_dash(node.peers.as_ref().map(|peers| format!("{} of {}", peers.up, peers.all))),
            condition.to_owned(),
        ]);
        for problem in &node.problems {
            let key = (&*problem.code, &*problem.what, &*problem.why);
            problems.entry(key).or_insert((problem, Vec::new())).1.push(&node.name);
        }
    }
    output.table(&table, "the cluster has no Linux node")?;
    for (problem, names) in problems.into_values() {
        output.line("")?;
        status::problem(output, Some(&format!("on {}", some_of(&names))), problem)?;
    }
    Ok(())
}

fn describe(object: &Value, pods: &OverlayPods, answer: Result<Status, String>) -> NodeOverview {
    let problem =
        |code: &str, what: &str, why: String, next: String| Problem { code: code.into(), what: what.into(), why, next };
    let mut problems = match &answer {
        Ok(status) => {
            status.problems.iter().chain(status.peers.iter().flat_map(|peer| &peer.problems)).cloned().collect()
        }
        Err(why) => {
            let next = format!("see `kubectl -n {NAMESPACE} get pods -o wide`, and `describe` the node's pod");
            vec![problem("NOT_RUNNING", "overlayd did not answer", why.clone(), next)]
        }
    };
    problems.extend(pods.stuck.get(name(object)).filter(|_| answer.is_ok()).map(|why| {
        let next = format!("if this lasts, see `kubectl -n {NAMESPACE} describe pod NAME`; the old pod carries on");
        problem("ROLLOUT_WAITS", "a new pod has not started", why.clone(), next)
    }));
    let condition = network_unavailable(object);
    problems.extend(condition.map(|condition| {
        let why = format!("the condition NetworkUnavailable is set: {}", text(&condition["message"]));
        let next = format!(
            "the issuer clears it once it reaches the node; see `kubectl -n {NAMESPACE} logs deployment/overlay-issuer`"
        );
        problem("NETWORK_UNAVAILABLE", "Kubernetes starts no ordinary pod", why, next)
    }));
    let status = answer.ok();
    let peers = |status: &Status| PeerCounts {
        up: status.peers.iter().filter(|peer| peer.data == DataState::Up).count(),
        all: status.peers.len(),
    };
    NodeOverview {
        health: status.as_ref().map(|status| status.health),
        peers: status.as_ref().map(peers),
        version: status.map(|status| status.daemon.version),
        name: name(object).to_owned(),
        ready: readiness(object) == "True",
        network_unavailable: condition.is_some(),
        problems,
    }
}
