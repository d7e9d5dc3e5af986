//! The owner of an address, for the flow history.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::kubernetes::policy::{ObjectLabels, Pod};

use super::{CompiledPodPolicy, EndLocation, LearnedNames, OtherEnd};

/// One end of a flow, as the pod policy classifies it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EndOwner<'a> {
    /// A pod of this node, with the labels of its namespace.
    OwnPod(&'a Pod, &'a Arc<ObjectLabels>),
    /// A pod of another node, with the labels of its namespace.
    OtherPod(&'a Pod, &'a Arc<ObjectLabels>),
    /// Probably a pod, whose labels are not known.
    Unknown,
    /// An address that is not a pod's.
    Address,
    /// An unused address of this node, or a masked source. No policy applies to its flows.
    Exempt,
}

impl CompiledPodPolicy {
    pub(crate) fn owner(&self, address: IpAddr) -> EndOwner<'_> {
        let known = || self.pod(address).and_then(|pod| Some((pod, self.policies.namespaces.get(&pod.namespace)?)));
        match self.locate(address) {
            EndLocation::Here(_) => known().map_or(EndOwner::Unknown, |(pod, labels)| EndOwner::OwnPod(pod, labels)),
            EndLocation::Elsewhere(OtherEnd::Pod(_)) => {
                known().map_or(EndOwner::Unknown, |(pod, labels)| EndOwner::OtherPod(pod, labels))
            }
            EndLocation::AwaitedHere | EndLocation::Elsewhere(OtherEnd::Unknown) => EndOwner::Unknown,
            EndLocation::Elsewhere(OtherEnd::Address) => EndOwner::Address,
            EndLocation::Vacant | EndLocation::Masked => EndOwner::Exempt,
        }
    }

    /// The names that this node's pods have learned from DNS.
    pub(crate) fn learned_names(&self) -> Option<&dyn LearnedNames> {
        self.names.as_deref()
    }
}
