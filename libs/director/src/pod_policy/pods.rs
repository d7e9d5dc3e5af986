//! Joins this node's leases with the pods in its tables, to say who has which address.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_dataplane::policy::pod_policy::PodAddresses;
use overlay_plumbing::lease::OwnLabels;
use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::{Pod, Workload};

use crate::NodePolicies;

/// The workloads at this node's addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct OwnPodAddresses {
    /// The addresses whose workloads are known.
    pub(crate) workloads: BTreeMap<IpAddr, Workload>,
    /// The addresses of pods that are cut off until their labels are known.
    pub(crate) awaited: Vec<IpAddr>,
    /// The names of those pods.
    pub(crate) awaited_names: BTreeSet<String>,
}

impl OwnPodAddresses {
    /// Whether the node needs pod policies: it enforces network policies, or it has pods that it may have policies for.
    pub(crate) fn need_pod_policy(&self, policies: &NodePolicies) -> bool {
        policies.tables.is_some() || !self.awaited.is_empty()
    }

    /// The population of a node that knows no other node.
    pub(crate) fn population(&self, own_prefixes: &[Prefix]) -> PodAddresses {
        PodAddresses {
            own_prefixes: own_prefixes.to_vec(),
            node_prefixes: Vec::new(),
            occupants: self.workloads.iter().map(|(address, workload)| (*address, workload.clone())).collect(),
            awaited: self.awaited.clone(),
        }
    }
}

/// Remembers the pod of each lease. A pod that is deleted by force keeps running for a moment, and keeps its policies.
#[derive(Debug, Default)]
pub(crate) struct LeasePodCache {
    /// The UID and the last known state, by the number of the lease.
    pods: BTreeMap<u64, (String, Arc<Pod>)>,
}

pub(crate) type SavedPodCache = Vec<(u64, String, Pod)>;

impl LeasePodCache {
    pub(crate) fn save(&self) -> SavedPodCache {
        self.pods.iter().map(|(lease, (uid, pod))| (*lease, uid.clone(), Pod::clone(pod))).collect()
    }

    pub(crate) fn load(saved: SavedPodCache) -> Self {
        Self { pods: saved.into_iter().map(|(lease, uid, pod)| (lease, (uid, Arc::new(pod)))).collect() }
    }

    /// Says who has the addresses of these leases.
    pub(crate) fn join(&mut self, leases: &OwnLabels, policies: &NodePolicies) -> OwnPodAddresses {
        let mut before = std::mem::take(&mut self.pods);
        let all = leases.known.keys().chain(&leases.awaited);
        let mut own =
            OwnPodAddresses { workloads: all.map(|at| (*at, Workload::Other)).collect(), ..OwnPodAddresses::default() };
        if policies.are_off() {
            return own;
        }
        for (lease, (claim, addresses)) in &leases.pods {
            let known = match before.remove(lease).zip(policies.tables.as_ref()) {
                Some(((uid, last), tables)) => Some((uid.clone(), tables.pods.get(&uid).map_or(last, Arc::clone))),
                None => policies.find(claim).map(|(uid, pod)| (uid.clone(), Arc::clone(pod))),
            };
            let is_awaited = match &known {
                Some((_, pod)) => !policies.can_judge(pod),
                // A lease without a UID is from a release that enforced nothing, so the upgrade itself does not cut it off.
                None => {
                    !policies.compiled.is_empty()
                        || !policies.is_current && (claim.uid.is_some() || !policies.is_upgrade)
                }
            };
            if is_awaited {
                own.awaited.extend(addresses);
                own.awaited_names.insert(claim.to_string());
            }
            for address in addresses {
                match &known {
                    Some((_, pod)) => own.workloads.insert(*address, Workload::Pod(Arc::clone(pod))),
                    None => own.workloads.remove(address),
                };
            }
            self.pods.extend(known.map(|known| (*lease, known)));
        }
        own
    }
}

#[cfg(test)]
mod tests;
