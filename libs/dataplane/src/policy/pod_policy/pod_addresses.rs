//! Builds a [`CompiledPodPolicy`] from compiled policies and the addresses of pods.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routing::fib::Fib;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{Pod, Workload};

use super::{AddressEntry, CompiledPodPolicy, LearnedNames, NetworkPolicySet, OwningNode, PodClass};

/// The workload at each address, as far as one node knows.
#[derive(Clone, Debug, Default)]
pub struct PodAddresses {
    /// The prefixes of this node's pods. While there are policies, an address in them that is not listed below is closed.
    pub own_prefixes: Vec<Prefix>,
    /// The prefixes of the other nodes' pods. An address in them that is not listed below is unknown.
    pub node_prefixes: Vec<Prefix>,
    /// The addresses whose workloads are known, here and on other nodes.
    pub occupants: Vec<(IpAddr, Workload)>,
    /// The addresses of this node's pods whose labels are not known. Their packets wait, even if there is no policy.
    pub awaited: Vec<IpAddr>,
}

/// A builder of the pod policy that caches each pod's selector results while the policies stay the same.
#[derive(Debug, Default)]
pub struct PodPolicyBuilder {
    names: Option<Arc<dyn LearnedNames>>,
    policies: Arc<NetworkPolicySet>,
    /// By the address of the pod's allocation, which the entry keeps alive.
    entries: HashMap<usize, (Arc<Pod>, Arc<PodClass>)>,
}

impl PodPolicyBuilder {
    /// A builder whose pod policy looks up domain names in `names`.
    #[must_use]
    pub fn new(names: Arc<dyn LearnedNames>) -> Self {
        Self { names: Some(names), ..Self::default() }
    }

    /// Builds the pod policy. It is quick for pods and policies that are the same allocations as at the last call.
    pub fn build(&mut self, policies: &Arc<NetworkPolicySet>, pod_addresses: &PodAddresses) -> CompiledPodPolicy {
        let mut before = std::mem::take(&mut self.entries);
        if !Arc::ptr_eq(&self.policies, policies) {
            before.clear();
            self.policies = Arc::clone(policies);
        }
        // The pods of one Deployment differ only in their names.
        let mut alike = HashMap::new();
        let mut entries = HashMap::with_capacity(pod_addresses.occupants.len());
        for (address, workload) in &pod_addresses.occupants {
            let Workload::Pod(pod) = workload else {
                entries.insert(*address, AddressEntry::Other);
                continue;
            };
            let key = Arc::as_ptr(pod).addr();
            let class = before.get(&key).map(|(_, class)| Arc::clone(class)).or_else(|| {
                let class = alike.entry((&pod.namespace, &pod.labels, &pod.ports));
                class.or_insert_with(|| policies.classify(pod).map(Arc::new)).clone()
            });
            self.entries.extend(class.iter().map(|class| (key, (Arc::clone(pod), Arc::clone(class)))));
            entries.insert(
                *address,
                class.map_or(AddressEntry::Awaited, |class| AddressEntry::Pod(Arc::clone(pod), class)),
            );
        }
        entries.extend(pod_addresses.awaited.iter().map(|address| (*address, AddressEntry::Awaited)));
        let others = pod_addresses.node_prefixes.iter().filter(|prefix| !pod_addresses.own_prefixes.contains(prefix));
        let sites = others.map(|prefix| (*prefix, OwningNode::OtherNode));
        let sites = sites.chain(pod_addresses.own_prefixes.iter().map(|prefix| (*prefix, OwningNode::ThisNode)));
        CompiledPodPolicy {
            policies: Arc::clone(policies),
            entries,
            prefixes: Fib::build(sites.collect()),
            names: self.names.clone(),
        }
    }
}
