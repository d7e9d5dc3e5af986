//! The fields of a Node object that membership needs.

use std::net::IpAddr;

use blake2::{Blake2s256, Digest as _};
use k8s_openapi::api::core::v1::Node;
use overlay_control::api::CertifiedNode;
use overlay_wire::Prefix;

use crate::api::parse_cidr;

/// The label with which an operator chooses the gateways. A kubelet cannot set labels with this prefix on its own Node.
const GATEWAY_CHOICE: &str = "node-restriction.kubernetes.io/overlay-gateway";
/// The label of every Node during a move from flannel. For the same reason, no node can start a move by itself.
pub(crate) const FLANNEL_LABEL: &str = "node-restriction.kubernetes.io/overlay-flannel";
/// Its value while a node's pods are flannel's. As in the manifest, any other value means that the node has moved.
pub(crate) const ON_FLANNEL: &str = "pending";
/// The longest name of a host.
const MAX_NAME: usize = 63;
/// How many hexadecimal digits of a digest stand for a Node's name or UID.
const DIGITS: usize = 16;
/// How many of a Node's addresses are tried.
const MAX_ADDRESSES: usize = 4;

/// A Node without its frequently changing fields.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NodeSummary {
    /// Its name in Kubernetes.
    pub(crate) name: String,
    /// When it was created, in Unix seconds.
    pub(crate) created: i64,
    /// The fields that go into its certificate.
    pub(crate) certificate_info: CertifiedNode,
    /// Its addresses, internal ones first.
    pub(crate) addresses: Vec<IpAddr>,
    /// Whether its condition `Ready` is true.
    pub(crate) is_ready: bool,
    /// Whether it is labelled as a gateway.
    pub(crate) is_labelled: bool,
    /// Whether its condition `NetworkUnavailable` is true.
    pub(crate) is_unavailable: bool,
    /// Whether its pods are still flannel's.
    pub(crate) is_on_flannel: bool,
}

impl NodeSummary {
    /// Summarises a Node.
    pub(crate) fn of(node: &Node) -> Self {
        let (metadata, status) = (&node.metadata, node.status.as_ref());
        let name = metadata.name.clone().unwrap_or_default();
        let cidrs = node.spec.iter().flat_map(|spec| spec.pod_cidrs.iter().flatten().chain(&spec.pod_cidr));
        let mut subnets: Vec<Prefix> = cidrs.filter_map(|text| parse_cidr(text)).collect();
        subnets.sort_unstable();
        subnets.dedup();
        let listed = || status.into_iter().flat_map(|status| status.addresses.iter().flatten());
        let addresses =
            ["InternalIP", "ExternalIP"].into_iter().flat_map(|kind| listed().filter(move |one| one.type_ == kind));
        let holds = |kind: &str| {
            let mut conditions = status.into_iter().flat_map(|status| status.conditions.iter().flatten());
            conditions.any(|condition| condition.type_ == kind && condition.status == "True")
        };
        let has_label =
            |key: &str, value: &str| metadata.labels.as_ref().and_then(|it| it.get(key)).is_some_and(|it| it == value);
        Self {
            created: metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second()),
            certificate_info: CertifiedNode {
                name: host_name(&name),
                label: label(metadata.uid.as_deref().unwrap_or_default()),
                subnets,
            },
            addresses: addresses.filter_map(|one| one.address.parse().ok()).take(MAX_ADDRESSES).collect(),
            is_ready: holds("Ready"),
            is_labelled: has_label(GATEWAY_CHOICE, "true"),
            is_unavailable: holds("NetworkUnavailable"),
            is_on_flannel: has_label(FLANNEL_LABEL, ON_FLANNEL),
            name,
        }
    }
}

/// The value of the node label for a Node's UID, which is itself too long for a label.
pub(crate) fn label(uid: &str) -> String {
    digest(uid)
}

/// A Node's name as a host. A name with dots or more than 63 characters becomes its first part, two hyphens and a digest.
/// So does a name that has this form already, which keeps it from being taken for another Node's.
pub(crate) fn host_name(node: &str) -> String {
    let looks_derived = node.rsplit_once("--").is_some_and(|(_, end)| end.len() == DIGITS);
    if node.len() <= MAX_NAME && !node.contains('.') && !looks_derived {
        return node.to_owned();
    }
    let stem: String = node.chars().take_while(|c| *c != '.').take(MAX_NAME - DIGITS - 2).collect();
    format!("{stem}--{}", digest(node))
}

fn digest(text: &str) -> String {
    Blake2s256::digest(text).iter().take(DIGITS / 2).map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
impl NodeSummary {
    /// A Ready Node whose UID is its name.
    pub(crate) fn example(name: &str, created: i64, subnets: &[&str]) -> Self {
        let subnets = subnets.iter().map(|text| text.parse().unwrap()).collect();
        let certificate_info = CertifiedNode { name: host_name(name), label: label(name), subnets };
        Self {
            name: name.to_owned(),
            created,
            certificate_info,
            addresses: Vec::new(),
            is_ready: true,
            is_labelled: false,
            is_unavailable: false,
            is_on_flannel: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use overlay_wire::gossip::names::is_label;
    use serde_json::json;

    use super::*;

    #[test]
    fn different_nodes_get_different_valid_host_names() {
        assert_eq!(host_name("worker-1"), "worker-1");
        assert!(host_name("ip-10-0-1-5.ec2.internal").starts_with("ip-10-0-1-5--"));
        let long = "a".repeat(252);
        let nodes = ["a", "a.b", "a.c", "a-b", &host_name("a.b"), &format!("{long}x"), &format!("{long}y")];
        let names: BTreeSet<String> = nodes.into_iter().map(host_name).collect();
        assert_eq!(names.len(), nodes.len());
        assert!(names.iter().all(|name| is_label(name)), "{names:?}");
    }

    #[test]
    fn node_is_summarised() {
        let node = json!({
            "metadata": {"name": "n1", "uid": "u", "labels": {"node-restriction.kubernetes.io/overlay-gateway": "true"}},
            "spec": {"podCIDR": "fd42::/64", "podCIDRs": ["fd42::/64", "10.42.1.1/25"]},
            "status": {
                "addresses": [
                    {"type": "ExternalIP", "address": "203.0.113.1"},
                    {"type": "Hostname", "address": "n1"},
                    {"type": "InternalIP", "address": "192.0.2.1"},
                ],
                "conditions": [{"type": "DiskPressure", "status": "True"}, {"type": "Ready", "status": "Unknown"}],
            },
        });
        let info = NodeSummary::of(&serde_json::from_value(node).unwrap());
        assert_eq!(info.certificate_info.subnets, ["10.42.1.0/25", "fd42::/64"].map(|text| text.parse().unwrap()));
        assert_eq!(info.addresses, ["192.0.2.1", "203.0.113.1"].map(|text| text.parse::<IpAddr>().unwrap()));
        assert!(info.is_labelled && !info.is_ready);
    }
}
