//! Kubernetes' network policies: every flow passes an egress check on its source's node and an ingress check on its destination's.
//!
//! A [`NetworkPolicySet`] is built when a policy, namespace or node changes. A [`CompiledPodPolicy`] adds who has which address, and is built
//! whenever a pod comes or goes. Selectors are evaluated then, once per pod, so a new flow costs a few lookups however many
//! policies there are.

mod class;
mod describe;
mod evaluation;
mod kernel;
mod owner;
mod pod_addresses;
mod policies;
mod requests;
mod rule_list;
#[cfg(test)]
pub(crate) mod tests;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::kubernetes::policy::{Pod, PolicyDirection};

pub use class::PodClass;
pub use evaluation::{DenialSource, OtherEnd, PodFlow, PodVerdict};
pub(super) use kernel::PodsOnNode;
pub use kernel::{KernelPath, PermitTraffic, PodGroup, PodPermit, PortSpan};
pub(crate) use owner::EndOwner;
pub use pod_addresses::{PodAddresses, PodPolicyBuilder};
pub use policies::NetworkPolicySet;
pub use rule_list::RuleRef;

use super::FlowTuple;
pub use super::learned_names::{FlowAge, LearnedNames};
pub use super::published::TRANSLATOR_PORTS;

/// How many addresses at the start of a node's prefix are the node's own.
const RESERVED_ADDRESSES: u128 = 4;

/// One node's verdicts on a flow. A direction that is checked elsewhere, or does not apply, is `None`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PodVerdicts {
    /// The verdict at the source's egress.
    pub egress: Option<PodVerdict>,
    /// The verdict at the destination's ingress.
    pub ingress: Option<PodVerdict>,
}

impl PodVerdicts {
    /// The directions that apply, in order, with their verdicts.
    pub(crate) fn by_direction(&self) -> impl Iterator<Item = (PolicyDirection, PodVerdict)> {
        PolicyDirection::ALL
            .into_iter()
            .zip([self.egress, self.ingress])
            .filter_map(|(direction, verdict)| Some((direction, verdict?)))
    }

    /// The verdict that stops the flow. A denial takes precedence, because waiting could not change the outcome.
    #[must_use]
    pub fn obstacle(&self) -> Option<(PolicyDirection, PodVerdict)> {
        let denial =
            self.by_direction().find(|(_, verdict)| matches!(verdict, PodVerdict::Denied(_) | PodVerdict::Vacant));
        denial.or_else(|| self.by_direction().find(|(_, verdict)| !verdict.allows()))
    }
}

/// The policies of a node, with what it knows about the addresses of the cluster.
#[derive(Clone, Debug, Default)]
pub struct CompiledPodPolicy {
    policies: Arc<NetworkPolicySet>,
    entries: HashMap<IpAddr, AddressEntry>,
    /// The prefixes of all nodes.
    prefixes: Fib<OwningNode>,
    names: Option<Arc<dyn LearnedNames>>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum OwningNode {
    ThisNode,
    OtherNode,
}

#[derive(Clone, Debug)]
enum AddressEntry {
    Pod(Arc<Pod>, Arc<PodClass>),
    Other,
    /// A pod whose labels, or whose namespace's labels, have not come yet.
    Awaited,
}

/// One end of a flow.
#[derive(Clone, Copy)]
enum EndLocation<'a> {
    Here(&'a PodClass),
    AwaitedHere,
    /// An unused address of this node.
    Vacant,
    /// The service address. The translator gives it to the node itself, and to a pod that calls itself or may call its node. The kernel
    /// gives it to a pod that calls a hostPort, and checks both directions for it ([`KernelPath`]).
    Masked,
    Elsewhere(OtherEnd<'a>),
}

impl CompiledPodPolicy {
    /// The compiled policies.
    #[must_use]
    pub fn policies(&self) -> &Arc<NetworkPolicySet> {
        &self.policies
    }

    /// The pod that has an address, if this node knows it.
    #[must_use]
    pub fn pod(&self, address: IpAddr) -> Option<&Arc<Pod>> {
        match self.entries.get(&address)? {
            AddressEntry::Pod(pod, _) => Some(pod),
            AddressEntry::Other | AddressEntry::Awaited => None,
        }
    }

    /// Whether an address belongs to another node that has not reported its pod.
    #[must_use]
    pub fn awaits_pod(&self, address: IpAddr) -> bool {
        matches!(self.locate(address), EndLocation::Elsewhere(OtherEnd::Unknown))
    }

    /// The class of the pod at an address, if this node knows it.
    #[must_use]
    pub fn class(&self, address: IpAddr) -> Option<&Arc<PodClass>> {
        match self.entries.get(&address)? {
            AddressEntry::Pod(_, class) => Some(class),
            AddressEntry::Other | AddressEntry::Awaited => None,
        }
    }

    /// Asks this node's policies about a flow. The caller knows when the node itself is the source, and then does not ask.
    #[must_use]
    pub fn judge(&self, tuple: &FlowTuple, age: FlowAge) -> PodVerdicts {
        let (from, to) = (self.locate(tuple.src), self.locate(tuple.dst));
        let flow = PodFlow { tuple, age, names: self.names.as_deref() };
        let ask = |direction, subject: EndLocation<'_>, other: EndLocation<'_>| match subject {
            EndLocation::Here(class) => Some(self.policies.judge(direction, class, other.as_other_end(), &flow)),
            EndLocation::AwaitedHere => Some(PodVerdict::AwaitsSubject),
            EndLocation::Vacant => (!self.policies.is_empty()).then_some(PodVerdict::Vacant),
            EndLocation::Masked | EndLocation::Elsewhere(_) => None,
        };
        if matches!(from, EndLocation::Masked) {
            return PodVerdicts::default();
        }
        PodVerdicts { egress: ask(PolicyDirection::Egress, from, to), ingress: ask(PolicyDirection::Ingress, to, from) }
    }

    fn locate(&self, address: IpAddr) -> EndLocation<'_> {
        let Some((prefix, node)) = self.prefixes.lookup_entry(address) else {
            return EndLocation::Elsewhere(OtherEnd::Address);
        };
        let index = address_bits(address) - address_bits(prefix.addr());
        match (node, self.entries.get(&address)) {
            (OwningNode::ThisNode, _) if index == 2 => EndLocation::Masked,
            _ if index < RESERVED_ADDRESSES => EndLocation::Elsewhere(OtherEnd::Address),
            (_, Some(AddressEntry::Other)) => EndLocation::Elsewhere(OtherEnd::Address),
            (OwningNode::ThisNode, Some(AddressEntry::Pod(_, class))) => EndLocation::Here(class),
            (OwningNode::ThisNode, Some(AddressEntry::Awaited)) => EndLocation::AwaitedHere,
            (OwningNode::ThisNode, None) => EndLocation::Vacant,
            (OwningNode::OtherNode, Some(AddressEntry::Pod(_, class))) => EndLocation::Elsewhere(OtherEnd::Pod(class)),
            (OwningNode::OtherNode, Some(AddressEntry::Awaited) | None) => EndLocation::Elsewhere(OtherEnd::Unknown),
        }
    }
}

impl<'a> EndLocation<'a> {
    fn as_other_end(self) -> OtherEnd<'a> {
        match self {
            Self::Here(class) => OtherEnd::Pod(class),
            Self::AwaitedHere => OtherEnd::Unknown,
            Self::Vacant | Self::Masked => OtherEnd::Address,
            Self::Elsewhere(other_end) => other_end,
        }
    }
}

fn address_bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}
