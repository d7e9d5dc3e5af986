//! Decides whether a node is admitted. Its token says which node it is, and the API server says everything else.

use std::sync::Arc;

use k8s_openapi::api::authentication::v1::{TokenReview, TokenReviewSpec, TokenReviewStatus};
use k8s_openapi::api::core::v1::Pod;
use kube::Api;
use kube::api::PostParams;
use overlay_control::api::{NodeMembershipRequest, NodeMembershipResponse, SecretText};
use overlay_control::{ApiError, Code};
use overlay_wire::{HostId, Prefix};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::cluster::{ClusterContext, request};
use crate::admission::node::{NodeSummary, label};
use crate::admission::{self, NodeJoinRequest, NodeJoinResponse, call_daemon};
use crate::events;
use crate::problems::printable;

/// The audience of the nodes' tokens. The API server accepts such a token for nothing else.
const AUDIENCE: &str = "overlay-issuer";
/// The service account of the DaemonSet.
const ACCOUNT: &str = "overlayd";
/// The length of the podCIDRs that Kubernetes assigns by default, for IPv4 and IPv6.
const USUAL_LENGTH: (u8, u8) = (24, 64);

/// The objects that a token is bound to.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TokenBinding {
    node: String,
    node_uid: String,
    pod: String,
    pod_uid: String,
}

/// Answers a node.
pub(super) async fn answer(cluster: Arc<ClusterContext>, request: NodeJoinRequest) -> NodeJoinResponse {
    let binding = match authenticate(&cluster, &request.token).await {
        Ok(binding) => binding,
        Err(error) => {
            tracing::debug!(why = error.why, "{}", error.what);
            return NodeJoinResponse::Refused(error);
        }
    };
    admit(&cluster, &binding, request.host).await.unwrap_or_else(|error| {
        if error.code == Code::JoinRefused.name() {
            tracing::warn!(why = error.why, "{}", error.what);
            let message = format!("{}. Why: {}. Next: {}", error.what, error.why, error.next);
            cluster.events.warning(&events::node(&binding.node), "OverlayNodeRefused", &message);
        }
        NodeJoinResponse::Refused(error)
    })
}

/// Refuses a Node without podCIDRs, with one that takes a whole pod range, or with one that an older Node has a right to.
/// The daemon refuses those outside the pod ranges.
pub(super) fn check_subnets<'a>(
    node: &NodeSummary,
    all: impl IntoIterator<Item = &'a NodeSummary>,
    ranges: &[Prefix],
) -> Result<(), ApiError> {
    if node.certificate_info.subnets.is_empty() {
        let next = "run kube-controller-manager with --allocate-node-cidrs and a --cluster-cidr that has space (kubeadm: \
                    --pod-network-cidr), or set spec.podCIDRs of the Node";
        return Err(refusal(&node.name, "it has no podCIDR".to_owned(), next));
    }
    if let Some(subnet) = node.certificate_info.subnets.iter().find(|subnet| is_too_large(subnet, ranges)) {
        let why = format!("its podCIDR {subnet} is the whole pod range, which leaves nothing for other nodes");
        return Err(refusal(&node.name, why, "delete the Node, and create it again with a smaller podCIDR"));
    }
    let is_older =
        |other: &&NodeSummary| other.name != node.name && (other.created, &other.name) < (node.created, &node.name);
    let fits = |subnet: &Prefix| ranges.iter().any(|range| range.covers(subnet)) && !is_too_large(subnet, ranges);
    let mut older: Vec<_> =
        all.into_iter().filter(is_older).filter(|other| other.certificate_info.subnets.iter().all(fits)).collect();
    // The usual case, which spares comparing each Node with every other.
    if older.iter().all(|other| overlap(node, other).is_none()) {
        return Ok(());
    }
    older.sort_by_key(|other| (other.created, &other.name));
    let mut accepted: Vec<&NodeSummary> = Vec::new();
    for other in older {
        if accepted.iter().any(|earlier| overlap(other, earlier).is_some()) {
            continue;
        }
        if let Some((subnet, theirs)) = overlap(node, other) {
            let why = format!("its podCIDR {subnet} overlaps {theirs} of the older Node {}", other.name);
            let next = "delete one of the two Nodes, and create it again with another podCIDR";
            return Err(refusal(&node.name, why, next));
        }
        accepted.push(other);
    }
    Ok(())
}

/// Whether a podCIDR is a whole pod range that has room for several nodes.
fn is_too_large(subnet: &Prefix, ranges: &[Prefix]) -> bool {
    let usual = if subnet.is_ipv4() { USUAL_LENGTH.0 } else { USUAL_LENGTH.1 };
    subnet.len() < usual && ranges.contains(subnet)
}

/// A podCIDR of each of two Nodes, if they overlap.
fn overlap(node: &NodeSummary, other: &NodeSummary) -> Option<(Prefix, Prefix)> {
    let theirs =
        |subnet: &Prefix| other.certificate_info.subnets.iter().copied().find(|theirs| theirs.overlaps(subnet));
    node.certificate_info.subnets.iter().find_map(|subnet| Some((*subnet, theirs(subnet)?)))
}

async fn authenticate(cluster: &ClusterContext, token: &SecretText) -> Result<TokenBinding, ApiError> {
    let spec = TokenReviewSpec { audiences: Some(vec![AUDIENCE.to_owned()]), token: Some(token.reveal().to_owned()) };
    let (reviews, review) = (Api::all(cluster.client.clone()), TokenReview { spec, ..TokenReview::default() });
    let reviewed = request("create TokenReviews", reviews.create(&PostParams::default(), &review)).await?;
    binding(reviewed.status.unwrap_or_default(), &cluster.settings.namespace).map_err(|why| {
        let next = "the kubelet renews the token by itself; if this lasts, delete the node's overlayd pod";
        ApiError::new(Code::JoinRefused, "the issuer does not accept this pod's token", printable(&why, 300), next)
    })
}

fn binding(status: TokenReviewStatus, namespace: &str) -> Result<TokenBinding, String> {
    if status.authenticated != Some(true) {
        return Err(status.error.unwrap_or_else(|| "the API server does not know it".to_owned()));
    }
    // An authenticator that ignores audiences accepts the token without naming ours.
    if !status.audiences.iter().flatten().any(|audience| audience == AUDIENCE) {
        return Err(format!("it is not for the audience {AUDIENCE}"));
    }
    let (user, account) = (status.user.unwrap_or_default(), format!("system:serviceaccount:{namespace}:{ACCOUNT}"));
    if user.username.as_ref() != Some(&account) {
        return Err(format!("it is not a token of {account}"));
    }
    let extra = user.extra.unwrap_or_default();
    let field = |name: &str| match extra.get(&format!("authentication.kubernetes.io/{name}")).map(Vec::as_slice) {
        Some([value]) if !value.is_empty() => Ok(value.clone()),
        _ => {
            Err(format!("it has no {name}; it must be bound to a pod on an existing Node, which takes Kubernetes 1.30"))
        }
    };
    Ok(TokenBinding {
        node: field("node-name")?,
        node_uid: field("node-uid")?,
        pod: field("pod-name")?,
        pod_uid: field("pod-uid")?,
    })
}

async fn admit(
    cluster: &ClusterContext,
    binding: &TokenBinding,
    host: Option<HostId>,
) -> Result<NodeJoinResponse, ApiError> {
    if let Some(blocker) = cluster.blocker.lock().clone() {
        return Err(ApiError { code: Code::NotReady.name().to_owned(), ..blocker });
    }
    let _permit = try_acquire_permit(&cluster.admissions, &binding.node)?;
    let pods = Api::<Pod>::namespaced(cluster.client.clone(), &cluster.settings.namespace);
    let (pod, node) = tokio::try_join!(request("get pods", pods.get_opt(&binding.pod)), cluster.node(&binding.node))?;
    check_binding(binding, pod.as_ref(), &node)?;
    let nodes = cluster.nodes().await?;
    check_subnets(&node, nodes.values(), &cluster.pod_ranges.lock())?;
    let subnets = node.certificate_info.subnets.clone();
    // All admissions share one connection, so that a crowd of nodes leaves room on the control socket.
    match call_daemon(&cluster.daemon, NodeMembershipRequest::Admit { node: node.certificate_info, host }).await? {
        NodeMembershipResponse::Member(contact) => Ok(NodeJoinResponse::Member(contact)),
        NodeMembershipResponse::Invitation(token) => {
            tracing::info!(node = node.name, "invited a node");
            Ok(NodeJoinResponse::Invitation { token, subnets })
        }
        _ => Err(admission::unexpected()),
    }
}

/// Takes a permit without queueing. A long queue would write the Secret for nodes that have given up.
fn try_acquire_permit<'a>(admissions: &'a Semaphore, node: &str) -> Result<SemaphorePermit<'a>, ApiError> {
    admissions.try_acquire().map_err(|_| {
        let (why, next) = ("the issuer is busy with other nodes", "the node keeps trying");
        ApiError::new(Code::Busy, format!("the node {node} has to wait"), why, next)
    })
}

/// The API server checks that a token's pod exists, but not that its Node does.
fn check_binding(binding: &TokenBinding, pod: Option<&Pod>, node: &NodeSummary) -> Result<(), ApiError> {
    let next = format!("wait up to 10 minutes for the kubelet to renew the token, or delete the pod {}", binding.pod);
    if label(&binding.node_uid) != node.certificate_info.label {
        return Err(refusal(&node.name, "its token is that of an earlier Node with this name".to_owned(), &next));
    }
    let is_bound = pod.is_some_and(|pod| {
        pod.metadata.uid.as_ref() == Some(&binding.pod_uid)
            && pod.spec.as_ref().is_some_and(|spec| spec.node_name.as_ref() == Some(&node.name))
    });
    if is_bound { Ok(()) } else { Err(refusal(&node.name, "the pod of its token is not on it".to_owned(), &next)) }
}

fn refusal(node: &str, why: String, next: &str) -> ApiError {
    ApiError::new(Code::JoinRefused, format!("the issuer refuses the node {node}"), why, next)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn review() -> Value {
        json!({
            "authenticated": true,
            "audiences": ["overlay-issuer"],
            "user": {
                "username": "system:serviceaccount:overlay-system:overlayd",
                "extra": {
                    "authentication.kubernetes.io/node-name": ["n1"],
                    "authentication.kubernetes.io/node-uid": ["n1"],
                    "authentication.kubernetes.io/pod-name": ["p"],
                    "authentication.kubernetes.io/pod-uid": ["u"],
                },
            },
        })
    }

    fn binding_of(review: Value) -> Result<TokenBinding, String> {
        binding(serde_json::from_value(review).unwrap(), "overlay-system")
    }

    #[test]
    fn only_the_daemon_sets_token_for_our_audience_is_accepted() {
        assert_eq!(binding_of(review()).unwrap().node, "n1");
        for (place, value) in [
            ("/authenticated", json!(false)),
            ("/audiences", json!(["https://kubernetes.default.svc"])),
            ("/audiences", Value::Null),
            ("/user/username", json!("system:serviceaccount:default:overlayd")),
            ("/user/username", json!("system:serviceaccount:overlay-system:overlay-issuer")),
            ("/user/extra/authentication.kubernetes.io~1node-name", json!(["n1", "n2"])),
            ("/user/extra/authentication.kubernetes.io~1node-uid", json!([])),
            ("/user/extra/authentication.kubernetes.io~1pod-name", json!([""])),
        ] {
            let mut review = review();
            *review.pointer_mut(place).unwrap() = value;
            assert!(binding_of(review).is_err(), "{place}");
        }
    }

    #[test]
    fn token_of_an_earlier_node_or_another_pod_is_refused() {
        let (binding, node) = (binding_of(review()).unwrap(), NodeSummary::example("n1", 0, &[]));
        let pod = |uid: &str, node: &str| -> Pod {
            serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": {"nodeName": node, "containers": []}}))
                .unwrap()
        };
        assert_eq!(check_binding(&binding, Some(&pod("u", "n1")), &node), Ok(()));
        for other in [None, Some(pod("v", "n1")), Some(pod("u", "n2"))] {
            assert!(check_binding(&binding, other.as_ref(), &node).is_err());
        }
        let earlier = TokenBinding { node_uid: "old".to_owned(), ..binding };
        assert!(check_binding(&earlier, Some(&pod("u", "n1")), &node).unwrap_err().why.contains("earlier Node"));
    }

    #[test]
    fn younger_of_two_overlapping_nodes_is_refused() {
        let nodes = [
            NodeSummary::example("z", 1, &["10.42.1.0/24"]),
            NodeSummary::example("a", 2, &["10.42.1.128/25", "fd42::/64"]),
            NodeSummary::example("b", 2, &["10.42.2.0/24"]),
            NodeSummary::example("c", 2, &["10.42.2.0/24"]),
            NodeSummary::example("d", 0, &[]),
        ];
        assert_eq!(accepted(&nodes, "10.42.0.0/16 fd42::/48"), [true, false, true, false, false]);
    }

    #[test]
    fn refused_node_stands_in_nobodys_way() {
        let nodes = [
            NodeSummary::example("outside", 0, &["0.0.0.0/0"]),
            NodeSummary::example("whole", 1, &["10.42.0.0/16"]),
            NodeSummary::example("first", 2, &["10.42.1.0/24"]),
            NodeSummary::example("overlapping", 3, &["10.42.0.0/17"]),
            NodeSummary::example("last", 4, &["10.42.2.0/24"]),
        ];
        assert_eq!(accepted(&nodes, "10.42.0.0/16")[1..], [false, true, false, true]);
    }

    #[test]
    fn range_with_room_for_one_node_may_be_taken_whole() {
        let node = NodeSummary::example("n1", 0, &["10.42.0.0/24", "fd42::/64"]);
        assert_eq!(accepted(&[node], "10.42.0.0/24 fd42::/64"), [true]);
    }

    fn accepted(nodes: &[NodeSummary], ranges: &str) -> Vec<bool> {
        let ranges = crate::settings::parse_ranges(ranges).unwrap();
        nodes.iter().map(|node| check_subnets(node, nodes, &ranges).is_ok()).collect()
    }

    #[test]
    fn node_without_a_turn_is_told_to_try_again() {
        let admissions = Semaphore::new(1);
        let permit = try_acquire_permit(&admissions, "n1").unwrap();
        assert_eq!(try_acquire_permit(&admissions, "n2").unwrap_err().code, Code::Busy.name());
        drop(permit);
        assert!(try_acquire_permit(&admissions, "n2").is_ok());
    }
}
