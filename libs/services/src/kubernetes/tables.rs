//! Services, their EndpointSlices, their routes and network policies, by key. Copies share their entries, so a copy is cheap enough to
//! save in the background.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_wire::Prefix;
use overlay_wire::kubernetes::policy::PolicyTables;
use overlay_wire::kubernetes::{ClusterInfo, EndpointSlice, MeshRoutes, Service, TableChanges};

use super::policies::{self, shared};

/// The most objects, ports, endpoints, rules and labels that the tables hold together. Kubernetes is tested with 10,000 Services and
/// 150,000 pods.
pub const MAX_ENTRIES: usize = 1_000_000;
/// The text of routes that counts as one entry, in bytes.
const ENTRY_BYTES: usize = 256;

/// Everything that a node knows of the cluster's Services and network policies.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KubernetesTables {
    cluster: ClusterInfo,
    services: BTreeMap<String, Arc<Service>>,
    slices: BTreeMap<String, Arc<EndpointSlice>>,
    /// The keys of the slices, by the key of their Service.
    slices_of: BTreeMap<String, BTreeSet<String>>,
    mesh: BTreeMap<String, Arc<MeshRoutes>>,
    policy: Option<Arc<PolicyTables>>,
    entries: usize,
}

impl KubernetesTables {
    /// The ranges that ClusterIPs come from.
    #[must_use]
    pub fn service_ranges(&self) -> &[Prefix] {
        &self.cluster.service_ranges
    }

    /// The ranges in which the node's addresses have NodePorts.
    #[must_use]
    pub fn node_port_ranges(&self) -> &[Prefix] {
        &self.cluster.node_port_ranges
    }

    /// While the cluster moves over from flannel, the podCIDRs of the nodes that have not moved yet.
    #[must_use]
    pub fn unmoved(&self) -> Option<&[Prefix]> {
        self.cluster.unmoved.as_deref()
    }

    /// The Service with this key.
    #[must_use]
    pub fn service(&self, key: &str) -> Option<&Service> {
        self.services.get(key).map(Arc::as_ref)
    }

    /// The keys of all Services.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &str> {
        self.services.keys().map(String::as_str)
    }

    /// The slices of the Service with this key.
    pub fn slices(&self, service: &str) -> impl Iterator<Item = &EndpointSlice> {
        self.slices_of.get(service).into_iter().flatten().filter_map(|key| self.slices.get(key)).map(Arc::as_ref)
    }

    /// How many endpoints the Services have.
    #[must_use]
    pub fn endpoint_count(&self) -> usize {
        self.keys().flat_map(|key| self.slices(key)).map(|slice| slice.endpoints.len()).sum()
    }

    /// The cluster-wide settings.
    #[must_use]
    pub fn cluster(&self) -> &ClusterInfo {
        &self.cluster
    }

    /// All Services with their keys.
    pub fn all_services(&self) -> impl Iterator<Item = (&str, &Service)> {
        self.services.iter().map(|(key, service)| (key.as_str(), service.as_ref()))
    }

    /// All slices with their keys.
    pub fn all_slices(&self) -> impl Iterator<Item = (&str, &EndpointSlice)> {
        self.slices.iter().map(|(key, slice)| (key.as_str(), slice.as_ref()))
    }

    /// The routes of the Services in the mesh, with the keys of those.
    pub fn all_mesh_routes(&self) -> impl Iterator<Item = (&str, &MeshRoutes)> {
        self.mesh.iter().map(|(key, routes)| (key.as_str(), routes.as_ref()))
    }

    /// The network policies and what they select, if this node is to enforce them.
    #[must_use]
    pub fn policy(&self) -> Option<&PolicyTables> {
        self.policy.as_deref()
    }

    /// A snapshot of the policy tables, unaffected by later changes.
    #[must_use]
    pub fn shared_policy(&self) -> Option<Arc<PolicyTables>> {
        self.policy.clone()
    }

    /// The changes that turn empty tables into these.
    #[must_use]
    pub fn to_changes(&self) -> TableChanges {
        TableChanges {
            cluster: Some(self.cluster.clone()),
            services: self.services.iter().map(|(key, it)| (key.clone(), Some(Service::clone(it)))).collect(),
            slices: self.slices.iter().map(|(key, it)| (key.clone(), Some(EndpointSlice::clone(it)))).collect(),
            mesh: self.mesh.iter().map(|(key, it)| (key.clone(), Some(MeshRoutes::clone(it)))).collect(),
            policy: self.policy().map(policies::to_changes),
        }
    }

    /// Whether the tables stay within [`MAX_ENTRIES`] after these changes.
    #[must_use]
    pub(crate) fn has_room_for(&self, changes: &TableChanges) -> bool {
        let added = changes.services.values().flatten().map(service_entries).sum::<usize>()
            + changes.slices.values().flatten().map(slice_entries).sum::<usize>()
            + changes.mesh.values().flatten().map(mesh_entries).sum::<usize>();
        let removed = changes.services.keys().filter_map(|key| self.service(key)).map(service_entries).sum::<usize>()
            + changes.slices.keys().filter_map(|key| self.slices.get(key)).map(|it| slice_entries(it)).sum::<usize>()
            + changes.mesh.keys().filter_map(|key| self.mesh.get(key)).map(|it| mesh_entries(it)).sum::<usize>();
        let of_policy = changes.policy.as_ref().map(|changes| policies::growth(self.policy(), changes));
        of_policy.unwrap_or_default().applied_to(self.entries + added - removed) <= MAX_ENTRIES
    }

    /// Applies changes, and returns the keys of the Services that they concern.
    pub fn apply(&mut self, changes: TableChanges) -> BTreeSet<String> {
        self.apply_beside(changes, &Self::default())
    }

    /// Does the same, and shares the entries that `other` has too. Tables that arrive whole are mostly those in effect.
    pub(super) fn apply_beside(&mut self, changes: TableChanges, other: &Self) -> BTreeSet<String> {
        let mut concerned = BTreeSet::new();
        if let Some(cluster) = changes.cluster {
            self.cluster = cluster;
        }
        if let Some(changes) = changes.policy {
            self.entries = policies::growth(self.policy(), &changes).applied_to(self.entries);
            policies::apply(Arc::make_mut(self.policy.get_or_insert_default()), changes, other.policy());
        }
        for (key, service) in changes.services {
            self.entries -= self.services.remove(&key).map_or(0, |old| service_entries(&old));
            if let Some(service) = service {
                self.entries += service_entries(&service);
                self.services.insert(key.clone(), shared(&service, other.services.get(&key)));
            }
            concerned.insert(key);
        }
        for (key, slice) in changes.slices {
            concerned.extend(self.remove_slice(&key));
            if let Some(slice) = slice {
                self.entries += slice_entries(&slice);
                self.slices_of.entry(slice.service.clone()).or_default().insert(key.clone());
                concerned.insert(slice.service.clone());
                let slice = shared(&slice, other.slices.get(&key));
                self.slices.insert(key, slice);
            }
        }
        for (key, routes) in changes.mesh {
            self.entries -= self.mesh.remove(&key).map_or(0, |old| mesh_entries(&old));
            if let Some(routes) = routes {
                self.entries += mesh_entries(&routes);
                let routes = shared(&routes, other.mesh.get(&key));
                self.mesh.insert(key, routes);
            }
        }
        concerned
    }

    /// Removes a slice, and returns the key of its Service.
    fn remove_slice(&mut self, key: &str) -> Option<String> {
        let old = self.slices.remove(key)?;
        self.entries -= slice_entries(&old);
        let siblings = self.slices_of.get_mut(&old.service)?;
        siblings.remove(key);
        if siblings.is_empty() {
            self.slices_of.remove(&old.service);
        }
        Some(old.service.clone())
    }
}

/// The packet path has an entry for each pair of address and port, and the kernel one more for each source range.
fn service_entries(service: &Service) -> usize {
    let external = service.external.as_deref().map_or(0, |it| {
        let sources = it.balancer_sources.as_ref().map_or(0, Vec::len);
        it.addresses.len() + it.balancer_addresses.len() * (1 + sources) + it.node_ports.len().min(1)
    });
    1 + (service.addresses.len() + external) * service.ports.len()
}

fn mesh_entries(routes: &MeshRoutes) -> usize {
    let bytes: usize = routes.ports.iter().flat_map(|port| port.plans.values()).map(String::len).sum();
    1 + routes.ports.iter().map(|port| 1 + port.plans.len() + port.pools.len()).sum::<usize>() + bytes / ENTRY_BYTES
}

fn slice_entries(slice: &EndpointSlice) -> usize {
    1 + slice.ports.len() + slice.endpoints.len()
}
