//! The connectivity that Kubernetes guarantees between a node and its own pods.
//!
//! A node always reaches its pods, or the kubelet's probes would fail and it would kill them. Pods reach the ports of their node unless
//! a rule or `default deny` forbids it.

use std::net::IpAddr;

use overlay_wire::Prefix;

use super::FlowTuple;
use crate::end::EndClass;

/// This host as a Kubernetes node.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KubernetesNode {
    /// The prefixes of its pods.
    pub pods: Vec<Prefix>,
    /// Its addresses outside the overlay, where pods with `hostNetwork` listen.
    pub addresses: Vec<IpAddr>,
}

impl KubernetesNode {
    /// Whether a flow passes whatever the rules say.
    ///
    /// The service address (`.2`) connects to the outside only for the node itself, or for a pod that calls the node through a
    /// Service. The translator asks the rules about that pod.
    pub(super) fn always_allows(&self, tuple: &FlowTuple, from: EndClass, to: EndClass) -> bool {
        match (from, to) {
            (EndClass::Host, EndClass::Member) => self.is_pod(tuple.dst),
            (EndClass::Member, EndClass::Outside) => self.pods.iter().any(|pods| pods.nth(2) == Some(tuple.src)),
            _ => false,
        }
    }

    /// Whether an address is in the prefixes of this node's pods.
    pub(super) fn is_pod(&self, address: IpAddr) -> bool {
        self.pods.iter().any(|pods| pods.contains(address))
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::policy::{FilterAction, PolicySet};

    use super::super::{CompiledPolicy, HostDirection, HostPolicy};
    use super::*;
    use crate::testing::{ip, prefix};

    const HOST: (&str, EndClass) = ("10.42.1.1", EndClass::Host);
    const POD: (&str, EndClass) = ("10.42.1.7", EndClass::Member);
    const POD_ELSEWHERE: (&str, EndClass) = ("10.42.2.7", EndClass::Member);

    fn allows(policy: &str, (src, from): (&str, EndClass), (dst, to): (&str, EndClass)) -> bool {
        let node = KubernetesNode { pods: vec![prefix("10.42.1.0/24")], addresses: vec![ip("192.0.2.1")] };
        let policy = CompiledPolicy::compile(&policy.parse().unwrap(), &|_: &str| None).with_node(Some(node));
        policy
            .decide(&FlowTuple { src: ip(src), dst: ip(dst), protocol: 6, src_port: 40_000, dst_port: 80 }, from, to)
            .allows()
    }

    fn kernel(policy: &str) -> HostPolicy {
        let set: PolicySet = policy.parse().unwrap();
        HostPolicy::of_node(&set, &|_: &str| None, &[prefix("10.42.1.0/24")], &Default::default())
    }

    #[test]
    fn node_reaches_its_own_pods_under_every_policy() {
        for policy in ["default deny", "deny any from any to any"] {
            assert!(allows(policy, HOST, POD) && !allows(policy, HOST, POD_ELSEWHERE), "{policy}");
            assert_eq!(kernel(policy).default_action(HostDirection::ToContainer, 6), FilterAction::Allow);
            assert!(kernel(policy).rules(HostDirection::ToContainer).is_empty());
        }
    }

    #[test]
    fn pods_reach_their_own_node_unless_the_policy_forbids_it() {
        for (policy, expected) in [("default open", true), ("default members", true), ("default deny", false)] {
            assert_eq!(allows(policy, POD, HOST), expected, "{policy}");
            assert_eq!(
                kernel(policy).default_action(HostDirection::ToHost, 6) == FilterAction::Allow,
                expected,
                "{policy}"
            );
            assert!(!allows(policy, POD_ELSEWHERE, HOST), "{policy}");
        }
        assert!(!allows("deny tcp/80 from any to any", POD, HOST));
        assert_eq!(kernel("deny tcp/80 from any to any").rules(HostDirection::ToHost).len(), 1);
    }

    #[test]
    fn outside_reaches_pods_of_this_node_unless_the_policy_forbids_it() {
        let outside = ("198.51.100.7", EndClass::Outside);
        assert!(allows("default members", outside, POD) && !allows("default members", outside, POD_ELSEWHERE));
        assert!(!allows("default deny", outside, POD) && !allows("deny any from 198.51.100.0/24 to any", outside, POD));
    }

    #[test]
    fn node_reaches_endpoints_outside_the_overlay_under_every_policy() {
        let (mask, outside) = (("10.42.1.2", EndClass::Member), ("192.0.2.100", EndClass::Outside));
        assert!(allows("default deny", mask, outside));
        assert!(!allows("default deny", POD, outside) && !allows("default deny", mask, POD));
    }
}
