//! Keeps the condition `NetworkUnavailable` of each Node true to what the overlay sees.
//!
//! A kubelet does not notice that its node's overlayd is down. Kubernetes turns the condition into a taint, so no new pod is sent there.
//! There are two signals: the issuer's own overlayd, and the readiness of the node's overlayd pod.
//! Nothing is written to a Node that works and never had the condition.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::Api;
use kube::api::{Patch, PatchParams};
use overlay_control::Code;
use overlay_control::api::{ControlState, DataState, call};
use serde_json::json;

use super::cluster::{ClusterContext, request};
use crate::admission::{self, node::NodeSummary};
use crate::events;
use crate::watch::{CollectionEvent, ResourceCollection};

/// How often overlayd is asked about the members.
const INTERVAL: Duration = Duration::from_secs(3);
/// How long a member may be down. A restart of its container takes a few seconds.
const GRACE: Duration = Duration::from_secs(30);

/// The state of a node's network.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NodeNetworkState {
    Up,
    Down,
}

/// Sets and clears the condition, for ever.
pub(super) async fn run(cluster: &ClusterContext) {
    let pods = RefCell::default();
    tokio::join!(follow_pods(cluster, &pods), reconcile_conditions(cluster, &pods));
}

/// By name, the node of each overlayd pod, and whether the pod is ready.
type DaemonPodReadiness = BTreeMap<String, (String, bool)>;

async fn follow_pods(cluster: &ClusterContext, pods: &RefCell<DaemonPodReadiness>) {
    let entry = |pod: Pod| {
        let mut conditions = pod.status.into_iter().flat_map(|status| status.conditions).flatten();
        let is_ready = conditions.any(|it| it.type_ == "Ready" && it.status == "True");
        (
            pod.metadata.name.unwrap_or_default(),
            (pod.spec.and_then(|spec| spec.node_name).unwrap_or_default(), is_ready),
        )
    };
    let mut listed = DaemonPodReadiness::new();
    let each = |event: CollectionEvent<Pod>| match event {
        CollectionEvent::Init => listed.clear(),
        CollectionEvent::InitApply(pod) => listed.extend([entry(pod)]),
        CollectionEvent::InitDone(_) => drop(pods.replace(std::mem::take(&mut listed))),
        CollectionEvent::Apply(pod) => pods.borrow_mut().extend([entry(pod)]),
        CollectionEvent::Delete(pod) => drop(pods.borrow_mut().remove(&entry(pod).0)),
        CollectionEvent::Bookmark(_) | CollectionEvent::Lost => {}
    };
    let ours = ResourceCollection::of::<Pod>().in_namespace(&cluster.settings.namespace).with_labels("app=overlayd");
    match cluster.watcher.watch_loop("watch the overlay's pods").run(ours, each).await {}
}

async fn reconcile_conditions(cluster: &ClusterContext, pods: &RefCell<DaemonPodReadiness>) {
    let (daemon, mut tracker) = (cluster.daemon.clone(), OutageTracker::default());
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(nodes) = cluster.nodes().await else { continue };
        let own = admission::node::host_name(&cluster.settings.node_name);
        let seen = match daemon.call(call::Status).await {
            Ok(status) if status.host.name == own => {
                let network = |control, data| match (control, data) {
                    (ControlState::Up, DataState::Up) => Some(NodeNetworkState::Up),
                    (ControlState::Down | ControlState::Unknown, _) => Some(NodeNetworkState::Down),
                    // Others reach it, so the fault may be on the way from here.
                    _ => None,
                };
                let peers = status.peers.into_iter().filter_map(|it| Some((it.name, network(it.control, it.data)?)));
                peers.chain([(own.clone(), NodeNetworkState::Up)]).collect()
            }
            Err(error) if error.code == Code::NotRunning.name() => [(own.clone(), NodeNetworkState::Down)].into(),
            Ok(_) | Err(_) => BTreeMap::new(),
        };
        cluster.metrics.lock().unavailable_nodes = nodes.values().filter(|node| node.is_unavailable).count() as u64;
        let mut problems = Vec::new();
        let changes = tracker.changes(nodes.values(), (seen, &pods.borrow()), &own, Instant::now());
        for (node, network) in changes {
            if let Err(error) = write(cluster, node, network).await {
                problems.push(admission::problem(error));
                break;
            }
        }
        problems.iter().for_each(|problem| cluster.events.problem(&events::node(&cluster.settings.node_name), problem));
        cluster.problems.set("conditions", problems);
    }
}

/// Since when each Ready node has been down, by its name.
#[derive(Debug, Default)]
struct OutageTracker(BTreeMap<String, Instant>);

impl OutageTracker {
    /// The Nodes whose condition is wrong, each with its true state. `seen` is by the names of members, and `own` is this one.
    fn changes<'a>(
        &mut self,
        nodes: impl Iterator<Item = &'a NodeSummary>,
        (mut seen, pods): (BTreeMap<String, NodeNetworkState>, &DaemonPodReadiness),
        own: &str,
        now: Instant,
    ) -> Vec<(&'a NodeSummary, NodeNetworkState)> {
        let nodes: Vec<&NodeSummary> = nodes.filter(|node| !node.is_on_flannel).collect();
        let mut has_ready_pod = BTreeMap::new();
        pods.values().for_each(|(node, is_ready)| *has_ready_pod.entry(node).or_default() |= *is_ready);
        let is_failing = |node: &NodeSummary| has_ready_pod.get(&node.name) == Some(&false);
        let others =
            nodes.iter().filter(|node| node.is_ready && node.certificate_info.name != own && !is_failing(node));
        let others: Vec<NodeNetworkState> =
            others.filter_map(|node| seen.get(&node.certificate_info.name).copied()).collect();
        // A node that reaches none of several others whose pods are well is cut off itself. Marking those would leave the cluster without any.
        if others.len() > 1 && !others.contains(&NodeNetworkState::Up) {
            seen = [(own.to_owned(), NodeNetworkState::Down)].into();
        }
        let (before, mut changes) = (std::mem::take(&mut self.0), Vec::new());
        for node in nodes {
            match if is_failing(node) { Some(&NodeNetworkState::Down) } else { seen.get(&node.certificate_info.name) } {
                Some(NodeNetworkState::Up) if node.is_unavailable => changes.push((node, NodeNetworkState::Up)),
                // Kubernetes keeps pods off a node that is not Ready.
                Some(NodeNetworkState::Down) if node.is_ready => {
                    let since = before.get(&node.name).copied().unwrap_or(now);
                    self.0.insert(node.name.clone(), since);
                    changes.extend(
                        (now >= since + GRACE && !node.is_unavailable).then_some((node, NodeNetworkState::Down)),
                    );
                }
                _ => {}
            }
        }
        changes
    }
}

async fn write(
    cluster: &ClusterContext,
    node: &NodeSummary,
    network: NodeNetworkState,
) -> Result<(), overlay_control::ApiError> {
    let (status, reason, message) = match network {
        NodeNetworkState::Up => ("False", "OverlayIsUp", "The overlay carries this node's traffic"),
        NodeNetworkState::Down => (
            "True",
            "OverlayIsDown",
            "The node's overlayd does not work, so its pods are cut off. See `kubectl -n overlay-system get pods -o wide`",
        ),
    };
    let now = Time(Timestamp::now());
    let condition = json!({
        "type": "NetworkUnavailable", "status": status, "reason": reason, "message": message,
        "lastTransitionTime": now, "lastHeartbeatTime": now,
    });
    let (nodes, patch) = (Api::<Node>::all(cluster.client.clone()), json!({ "status": { "conditions": [condition] } }));
    let (params, patch) = (PatchParams::default(), Patch::Strategic(patch));
    request("write the status of Nodes", nodes.patch_status(&node.name, &params, &patch)).await?;
    cluster.note(&node.name, reason, message);
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The changes after the grace period. Each word is a node: up or down, perhaps with an unready pod, and with `!` if it has the condition. The first is the own.
    fn changes(description: &str) -> Vec<String> {
        let (mut nodes, mut seen, mut pods) = (Vec::new(), BTreeMap::new(), DaemonPodReadiness::new());
        for (number, word) in description.split(' ').enumerate() {
            let node = NodeSummary::example(&format!("n{number}"), 0, &[]);
            let (is_ready, is_on_flannel) = (!word.contains("off"), word.contains("flannel"));
            seen.insert(
                node.name.clone(),
                if word.starts_with("up") { NodeNetworkState::Up } else { NodeNetworkState::Down },
            );
            pods.insert(format!("of-{number}"), (node.name.clone(), !word.contains("unready")));
            pods.insert(format!("next-of-{number}"), (node.name.clone(), false));
            nodes.push(NodeSummary { is_unavailable: word.ends_with('!'), is_ready, is_on_flannel, ..node });
        }
        let (mut tracker, start) = (OutageTracker::default(), Instant::now());
        let early = tracker.changes(nodes.iter(), (seen.clone(), &pods), "n0", start);
        assert!(early.iter().all(|(_, network)| *network == NodeNetworkState::Up), "{early:?}");
        let changes = tracker.changes(nodes.iter(), (seen, &pods), "n0", start + GRACE);
        changes.into_iter().map(|(node, network)| format!("{} {network:?}", node.name)).collect()
    }

    #[test]
    fn condition_is_set_after_the_grace_period_and_cleared_at_once() {
        assert_eq!(changes("up! up down down! up!"), ["n0 Up", "n2 Down", "n4 Up"]);
        assert_eq!(changes("up up off flannel"), [""; 0]);
        assert_eq!(changes("up down"), ["n1 Down"]);
    }

    #[test]
    fn issuer_that_is_cut_off_marks_only_its_own_node() {
        assert_eq!(changes("up down down down"), ["n0 Down"]);
    }

    #[test]
    fn node_whose_pod_is_not_ready_is_down_whatever_gossip_says() {
        assert_eq!(changes("up down-unready down-unready"), ["n1 Down", "n2 Down"]);
        assert_eq!(changes("up up-unready up-unready!"), ["n1 Down"]);
    }
}
