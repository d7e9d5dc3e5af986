//! The differences from kube-proxy and the reference plugins that are allowed. Each is a row of a table in the manual.

use std::collections::BTreeSet;

use super::scenario::{Address, Backend, Client, Probe, Scenario, Target};
use super::stage::{Outcome, Seen};

const MASKED: &str = "A pod calls a `Local` NodePort, or a hostPort, of its own node";
const SHADOWED: &str = "A Service refuses a client at the address and port of a hostPort";
const DIRECT: &str =
    "A node or its pod calls a `Local` Service there, and only endpoints with `hostNetwork` serve on that node";
const AS_CLUSTER_IP: &str = "A pod calls an external or load balancer address";
const ON_OWN_NODE: &str = "A pod calls a ClusterIP, and gets an endpoint with `hostNetwork` on its own node";

/// Returns the words of the row that allows a difference.
pub(super) fn allowed(scenario: &Scenario, probe: &Probe, theirs: &Outcome, ours: &Outcome) -> Option<&'static str> {
    let service = scenario.service_at(probe.target);
    let own_node = scenario.node_of(probe.client);
    let Target::At(address, port) = probe.target else {
        let node = own_node?;
        let masked =
            theirs.iter().map(|&(it, seen)| (it, if it == Backend::Node(node) { Seen::Node(node) } else { seen }));
        return (Outcome::from_iter(masked) == *ours).then_some(ON_OWN_NODE);
    };
    let (is_pod, is_at_own_node) = (matches!(probe.client, Client::Pod(_)), own_node == address.node());
    let backends = |outcome: &Outcome| BTreeSet::from_iter(outcome.iter().map(|(backend, _)| *backend));
    let sees_only = |wanted: &dyn Fn(Seen) -> bool| ours.iter().all(|(_, seen)| wanted(*seen));
    let is_own_node = |seen| own_node.map(Seen::Node) == Some(seen);

    if service.is_some() && scenario.has_host_port(probe.target) && ours.is_empty() {
        let has_port = |backend| matches!(backend, Backend::Pod(pod) if scenario.pods[pod].host_ports.contains(&port));
        return backends(theirs).into_iter().all(has_port).then_some(SHADOWED);
    }
    if backends(theirs) != backends(ours) {
        let is_direct = backends(ours).into_iter().eq(address.node().map(Backend::Node));
        return (service?.is_external_local && is_direct && own_node.is_some()).then_some(DIRECT);
    }
    if is_pod && is_at_own_node && matches!(address, Address::OfNode(_)) && sees_only(&is_own_node) {
        return Some(MASKED);
    }
    let is_external = service?.address() == Some(address) && service?.port == port;
    (is_pod && is_external && sees_only(&|seen| seen == Seen::Client || is_own_node(seen))).then_some(AS_CLUSTER_IP)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_difference_is_a_row_of_the_manual() {
        let manual = include_str!("../../../../docs/reference/kubernetes.md");
        for row in [MASKED, SHADOWED, DIRECT, AS_CLUSTER_IP, ON_OWN_NODE] {
            assert!(manual.contains(&format!("| {row} |")), "{row}");
        }
    }
}
