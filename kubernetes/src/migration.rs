//! Follows a cluster's move from flannel, as `docs/guide/kubernetes-move.md` describes it.
//!
//! A move is under way while any Node has the label `LABEL`. The manifest keeps our pods off the nodes where it is `pending`,
//! and overlayd leaves their podCIDRs to flannel. Only labelled Nodes are watched, so other clusters get no events.

pub(crate) mod network_list;

use std::collections::BTreeMap;
use std::convert::Infallible;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::Prefix;

use crate::admission::node::{FLANNEL_LABEL as LABEL, NodeSummary, ON_FLANNEL as PENDING};
use crate::watch::{ApiWatcher, CollectionEvent, ResourceCollection};

/// How many of the remaining nodes the problem names.
const MAX_NAMED: usize = 10;

/// Reports the move as a problem, and passes the podCIDRs that are still on flannel to `handle`, or `None` if no move is under way.
/// `handle` is first called when the Nodes have been listed.
pub(crate) async fn follow(watcher: &ApiWatcher, mut handle: impl FnMut(Option<Vec<Prefix>>)) -> Infallible {
    let mut nodes = MigrationNodes::default();
    let each = |event| {
        if nodes.handle_event(event) {
            watcher.problems.set("flannel", Vec::from_iter(nodes.problem()));
            handle(nodes.unmoved());
        }
    };
    let labelled = ResourceCollection::of::<Node>().with_labels(LABEL);
    watcher.watch_loop("watch the Nodes that move from flannel").run(labelled, each).await
}

/// The network that a node's pods are on.
#[derive(Debug, Clone, PartialEq, Eq)]
enum PodNetwork {
    /// Still on flannel, with the node's podCIDRs.
    Flannel(Vec<Prefix>),
    Overlay,
}

impl PodNetwork {
    fn of(node: &Node) -> Self {
        match node.labels().get(LABEL) {
            Some(value) if value == PENDING => Self::Flannel(NodeSummary::of(node).certificate_info.subnets),
            _ => Self::Overlay,
        }
    }
}

/// The labelled Nodes, by name.
#[derive(Debug, Default)]
struct MigrationNodes {
    networks: BTreeMap<String, PodNetwork>,
    /// A list that is still being read. The former one holds until it is complete.
    listed: BTreeMap<String, PodNetwork>,
}

impl MigrationNodes {
    /// Applies an event, and returns whether anything has changed.
    fn handle_event(&mut self, event: CollectionEvent<Node>) -> bool {
        match event {
            CollectionEvent::Init => self.listed.clear(),
            CollectionEvent::InitApply(node) => drop(self.listed.insert(node.name_any(), PodNetwork::of(&node))),
            CollectionEvent::Bookmark(_) | CollectionEvent::Lost => {}
            CollectionEvent::InitDone(_) => {
                self.networks = std::mem::take(&mut self.listed);
                return true;
            }
            CollectionEvent::Apply(node) => {
                let network = PodNetwork::of(&node);
                return self.networks.insert(node.name_any(), network.clone()) != Some(network);
            }
            CollectionEvent::Delete(node) => return self.networks.remove(&node.name_any()).is_some(),
        }
        false
    }

    fn remaining(&self) -> impl Iterator<Item = (&str, &[Prefix])> {
        self.networks.iter().filter_map(|(name, network)| match network {
            PodNetwork::Flannel(subnets) => Some((name.as_str(), subnets.as_slice())),
            PodNetwork::Overlay => None,
        })
    }

    fn unmoved(&self) -> Option<Vec<Prefix>> {
        (!self.networks.is_empty()).then(|| self.remaining().flat_map(|(_, subnets)| subnets).copied().collect())
    }

    fn problem(&self) -> Option<Problem> {
        let names: Vec<&str> = self.remaining().map(|(name, _)| name).collect();
        let (what, why, next) = match names.len() {
            _ if self.networks.is_empty() => return None,
            0 => (
                "the move from flannel is not finished".to_owned(),
                format!("all nodes have moved, but they still have the label {LABEL}"),
                "remove flannel and the label, as docs/guide/kubernetes-move.md shows",
            ),
            count => {
                let named = names[..count.min(MAX_NAMED)].join(", ");
                let more = if count > MAX_NAMED { format!(" and {} more", count - MAX_NAMED) } else { String::new() };
                (
                    "a move from flannel is under way, and traffic with the remaining nodes is not encrypted"
                        .to_owned(),
                    format!("still on flannel: {named}{more}"),
                    "move them as docs/guide/kubernetes-move.md shows",
                )
            }
        };
        Some(Problem { code: ProblemCode::KubernetesMigration.into(), what, why, next: next.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(number: u8, network: &str) -> Node {
        let metadata = json!({ "name": format!("n{number:02}"), "labels": { LABEL: network } });
        let spec = json!({ "podCIDRs": [format!("10.244.{number}.0/24"), "nonsense"] });
        serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).unwrap()
    }

    fn unmoved(nodes: &MigrationNodes) -> Option<Vec<String>> {
        nodes.unmoved().map(|prefixes| prefixes.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn move_lasts_from_the_first_label_until_the_last_is_gone() {
        let mut nodes = MigrationNodes::default();
        assert!(nodes.handle_event(CollectionEvent::InitDone(String::new())));
        assert_eq!((unmoved(&nodes), nodes.problem()), (None, None));
        assert!(nodes.handle_event(CollectionEvent::Apply(node(1, PENDING))));
        assert!(!nodes.handle_event(CollectionEvent::Apply(node(1, PENDING))), "a heartbeat is not news");
        assert_eq!(unmoved(&nodes).unwrap(), ["10.244.1.0/24"]);
        assert_eq!(nodes.problem().unwrap().why, "still on flannel: n01");
        assert!(nodes.handle_event(CollectionEvent::Apply(node(1, "moved"))));
        assert_eq!(unmoved(&nodes), Some(Vec::new()));
        assert!(nodes.problem().unwrap().what.contains("not finished"));
        assert!(nodes.handle_event(CollectionEvent::Delete(node(1, "moved"))));
        assert_eq!((unmoved(&nodes), nodes.problem()), (None, None));
    }

    #[test]
    fn new_list_counts_only_when_it_is_complete() {
        let mut nodes = MigrationNodes::default();
        nodes.handle_event(CollectionEvent::Apply(node(99, PENDING)));
        assert!(!nodes.handle_event(CollectionEvent::Init));
        assert!((1..=12).all(|number| !nodes.handle_event(CollectionEvent::InitApply(node(number, PENDING)))));
        assert_eq!(unmoved(&nodes).unwrap(), ["10.244.99.0/24"]);
        assert!(nodes.handle_event(CollectionEvent::InitDone(String::new())));
        assert!(nodes.problem().unwrap().why.ends_with("n09, n10 and 2 more"));
    }
}
