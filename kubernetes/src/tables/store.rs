//! The reduced objects of the cluster, and which entries of the tables have changed since they were last taken.
//!
//! A list is only ever replaced by a complete one, and no tables are given out before each has been complete once. The tables
//! depend on the objects alone, not on the order in which they arrived, so all nodes come to the same result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::edge::AddressRange;
use overlay_wire::kubernetes::{
    ClusterInfo, EndpointSlice, EndpointState, MeshRoutes, PodEgress, Service, TableChanges,
};

use super::diagnostic::ObjectDiagnostic;
use super::external_ports::{ExternalPortClaims, ExternalServicePort};
use super::findings::ObjectFindings;
use super::reduce::mesh::{self, ReducedMesh};
use super::reduce::{MAX_DIAGNOSTICS, ObjectRecord, ReducedNode, ReducedService, ReducedSlice};
use crate::api::outermost;
use crate::endpoint_state::keep_last_proxies;

/// An update about one kind of object.
#[derive(Debug)]
pub(crate) enum RecordUpdate<T> {
    /// One object has changed or is gone.
    One(String, Option<ObjectRecord<T>>),
    /// These are all the objects that there are.
    All(BTreeMap<String, ObjectRecord<T>>),
}

/// The objects of one kind, by key.
#[derive(Debug)]
struct RecordList<T> {
    records: BTreeMap<String, ObjectRecord<T>>,
    is_complete: bool,
}

impl<T> Default for RecordList<T> {
    fn default() -> Self {
        Self { records: BTreeMap::new(), is_complete: false }
    }
}

impl<T: PartialEq> RecordList<T> {
    /// Applies an update. Returns the keys whose records have changed, each with its former record.
    fn apply(&mut self, update: RecordUpdate<T>) -> Vec<(String, Option<ObjectRecord<T>>)> {
        let mut former = match update {
            RecordUpdate::One(key, Some(record)) => vec![(key.clone(), self.records.insert(key, record))],
            RecordUpdate::One(key, None) => vec![(key.clone(), self.records.remove(&key))],
            RecordUpdate::All(records) => {
                self.is_complete = true;
                let before = std::mem::replace(&mut self.records, records);
                let added = self.records.keys().filter(|key| !before.contains_key(*key));
                let added: Vec<_> = added.map(|key| (key.clone(), None)).collect();
                before.into_iter().map(|(key, record)| (key, Some(record))).chain(added).collect()
            }
        };
        former.retain(|(key, record)| self.records.get(key) != record.as_ref());
        former
    }

    fn value(&self, key: &str) -> Option<&T> {
        self.records.get(key)?.value.as_ref()
    }

    fn values(&self) -> impl Iterator<Item = (&String, &T)> {
        self.records.iter().filter_map(|(key, record)| Some((key, record.value.as_ref()?)))
    }
}

/// The state that a Service's `healthCheckNodePort` reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HealthCheck {
    /// The key of the Service.
    pub(crate) service: String,
    /// How many ready endpoints it has on this node. A pod with an address of each family counts once.
    pub(crate) local_endpoints: usize,
}

/// The combined AddressPools and EgressAddresses.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct EdgeTables {
    /// The ranges of all pools.
    pub(crate) balancer_ranges: Vec<AddressRange>,
    /// The EgressAddresses by name.
    pub(crate) egress: BTreeMap<String, PodEgress>,
}

/// The known state of the cluster.
#[derive(Debug, Default)]
pub(crate) struct ServiceStore {
    services: RecordList<ReducedService>,
    slices: RecordList<ReducedSlice>,
    cidrs: RecordList<Vec<Prefix>>,
    mesh: RecordList<ReducedMesh>,
    /// Whether the tables wait for `mesh`. Without it, they would take all Services out of the mesh.
    awaits_mesh: bool,
    /// This node's Node as it was last seen; `None` until it has been listed.
    node: Option<ReducedNode>,
    /// The ranges of the setting that replaces the Node's addresses.
    node_port_setting: Vec<Prefix>,
    /// The ranges that pods and other containers get their addresses from, sorted and disjoint.
    pool: Vec<Prefix>,
    /// During a move from flannel, the podCIDRs of the nodes that have not moved yet.
    unmoved: Option<Vec<Prefix>>,
    /// Whether the tables wait for `unmoved`. Without it, they would cut those nodes off.
    awaits_unmoved: bool,
    edge: EdgeTables,
    external_ports: ExternalPortClaims,
    /// The Services that have each ClusterIP, as creation time and key. The first one keeps it.
    claims: BTreeMap<IpAddr, BTreeSet<(i64, String)>>,
    /// The ranges of the setting or of the ServiceCIDR objects, sorted and disjoint.
    declared_ranges: Vec<Prefix>,
    /// The ranges as last taken: the declared ones, and each ClusterIP outside them as a single address.
    ranges: Vec<Prefix>,
    changed_services: BTreeSet<String>,
    changed_slices: BTreeSet<String>,
    changed_mesh: BTreeSet<String>,
    may_ranges_differ: bool,
    has_cluster_changed: bool,
    /// Goes up whenever a record changes.
    revision: u64,
}

impl ServiceStore {
    pub(crate) fn update_services(&mut self, update: RecordUpdate<ReducedService>) {
        for (key, former) in self.services.apply(update) {
            let (before, after) = (claims_of(former.as_ref()), claims_of(self.services.records.get(&key)));
            for (address, created_s) in &before {
                self.claims.entry(*address).or_default().remove(&(*created_s, key.clone()));
            }
            for (address, created_s) in &after {
                self.claims.entry(*address).or_default().insert((*created_s, key.clone()));
            }
            for (address, _) in before.iter().chain(&after) {
                match self.claims.get(address).filter(|claimants| !claimants.is_empty()) {
                    Some(claimants) => self.changed_services.extend(claimants.iter().map(|(_, key)| key.clone())),
                    None => drop(self.claims.remove(address)),
                }
                self.may_ranges_differ |= !contains(&self.declared_ranges, *address);
            }
            self.changed_services.extend(self.external_ports.replace(
                &key,
                former.as_ref(),
                self.services.records.get(&key),
            ));
            self.changed_services.insert(key);
            self.revision += 1;
        }
    }

    pub(crate) fn update_slices(&mut self, update: RecordUpdate<ReducedSlice>) {
        for (key, _) in self.slices.apply(update) {
            self.changed_slices.insert(key);
            self.revision += 1;
        }
    }

    /// Applies an update about the ConfigMaps of the mesh.
    pub(crate) fn update_mesh(&mut self, update: RecordUpdate<ReducedMesh>) {
        for (key, _) in self.mesh.apply(update) {
            self.has_cluster_changed |= mesh::service_of(&key).is_none();
            self.changed_mesh.insert(key);
            self.revision += 1;
        }
    }

    /// Holds the tables back until those are listed.
    pub(crate) fn await_mesh(&mut self) {
        self.awaits_mesh = true;
    }

    /// Applies an update about ServiceCIDRs.
    pub(crate) fn update_cidrs(&mut self, update: RecordUpdate<Vec<Prefix>>) {
        self.cidrs.apply(update);
        self.declare_ranges(self.cidrs.values().flat_map(|(_, ranges)| ranges).copied().collect());
    }

    /// Sets the ranges of a cluster whose ServiceCIDRs are not watched.
    pub(crate) fn declare_ranges(&mut self, ranges: Vec<Prefix>) {
        self.declared_ranges = outermost(ranges);
        self.cidrs.is_complete = true;
        self.may_ranges_differ = true;
        self.revision += 1;
    }

    /// Stops waiting for ServiceCIDRs that cannot be listed. Those that were listed before stay.
    pub(crate) fn do_without_cidrs(&mut self) {
        self.cidrs.is_complete = true;
    }

    /// Applies an update about this node's Node. One that is gone keeps its addresses and its zone, since its pods still run.
    pub(crate) fn update_node(&mut self, update: RecordUpdate<ReducedNode>) {
        let record = match update {
            RecordUpdate::One(_, record) => record,
            RecordUpdate::All(records) => records.into_values().next(),
        };
        let before = self.node.take().unwrap_or_default();
        let node = record.and_then(|it| it.value).unwrap_or_else(|| ReducedNode { is_leaving: true, ..before.clone() });
        if node.zone != before.zone {
            let hinted = self.slices.values().filter(|(_, slice)| !slice.zones.is_empty());
            self.changed_slices.extend(hinted.map(|(key, _)| key.clone()));
        }
        self.has_cluster_changed |= self.node_port_setting.is_empty() && node.addresses != before.addresses;
        self.has_cluster_changed |= node.is_excluded != before.is_excluded || node.underlay != before.underlay;
        self.revision += u64::from(node != before);
        self.node = Some(node);
    }

    /// The text of this Node's annotation for its underlay addresses, if that cannot be used.
    pub(crate) fn bad_underlay(&self) -> Option<&str> {
        self.node.as_ref()?.bad_underlay.as_deref()
    }

    /// Sets the ranges in which NodePorts are served. Without any, they are served at the Node's addresses.
    pub(crate) fn declare_node_port_ranges(&mut self, ranges: &[Prefix]) {
        self.node_port_setting = outermost(ranges.iter().copied());
        self.has_cluster_changed = true;
    }

    /// Sets the ranges that pods and other containers get their addresses from.
    pub(crate) fn set_pool(&mut self, pool: &[Prefix]) {
        let pool = outermost(pool.iter().copied());
        if pool != self.pool {
            let before = std::mem::replace(&mut self.pool, pool.clone());
            self.mark_external(|address| contains(&before, address) != contains(&pool, address));
            self.revision += 1;
        }
    }

    /// Holds the tables back until [`Self::set_unmoved`] is called.
    pub(crate) fn await_unmoved(&mut self) {
        self.awaits_unmoved = true;
    }

    /// Sets the podCIDRs that are still on flannel; `None` if the cluster is not moving over from it.
    pub(crate) fn set_unmoved(&mut self, unmoved: Option<Vec<Prefix>>) {
        self.has_cluster_changed |= unmoved != self.unmoved;
        (self.unmoved, self.awaits_unmoved) = (unmoved, false);
    }

    pub(crate) fn set_edge(&mut self, edge: EdgeTables) {
        self.has_cluster_changed |= edge != self.edge;
        self.edge = edge;
    }

    /// Whether the cluster is moving over from flannel.
    pub(crate) fn is_moving(&self) -> bool {
        self.unmoved.is_some()
    }

    /// NodePorts are served at this node's addresses in these ranges.
    pub(crate) fn node_port_ranges(&self) -> &[Prefix] {
        let node = self.node.as_ref().filter(|_| self.node_port_setting.is_empty());
        node.map_or(&self.node_port_setting, |node| &node.addresses)
    }

    /// Whether the Node is gone, is being deleted, or is about to be.
    pub(crate) fn is_node_leaving(&self) -> bool {
        self.node.as_ref().is_some_and(|node| node.is_leaving)
    }

    /// The addresses of all load balancers.
    pub(crate) fn balancer_addresses(&self) -> BTreeSet<IpAddr> {
        let externals = self.services.values().filter_map(|(_, service)| service.entry.external.as_ref());
        externals.flat_map(|external| &external.balancer_addresses).copied().collect()
    }

    /// The health checks by port.
    pub(crate) fn health_checks(&self) -> BTreeMap<u16, HealthCheck> {
        let ports = self.services.values().filter_map(|(key, service)| Some((key.as_str(), service.health_port?)));
        let owned = ports
            .filter(|(key, port)| self.external_ports.owner(ExternalServicePort::health_port(*port)) == Some(*key));
        let mut found: BTreeMap<_, _> = owned.map(|(key, port)| (key, (port, BTreeSet::new()))).collect();
        for (_, ReducedSlice { entry, .. }) in self.slices.values() {
            if let Some((_, addresses)) = found.get_mut(entry.service.as_str()) {
                let ready = entry.endpoints.iter().filter(|it| it.is_local && it.state == EndpointState::Ready);
                addresses.extend(ready.map(|it| it.address));
            }
        }
        let check = |(key, (port, addresses)): (&str, (u16, BTreeSet<IpAddr>))| {
            let ipv4 = addresses.iter().filter(|address| address.is_ipv4()).count();
            (port, HealthCheck { service: key.to_owned(), local_endpoints: ipv4.max(addresses.len() - ipv4) })
        };
        found.into_iter().map(check).collect()
    }

    /// A number that changes whenever the findings or the health checks may have.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether everything that the tables are made from has been listed.
    pub(crate) fn is_complete(&self) -> bool {
        let are_listed = self.services.is_complete && self.slices.is_complete && self.cidrs.is_complete;
        are_listed && self.node.is_some() && !self.awaits_unmoved && (self.mesh.is_complete || !self.awaits_mesh)
    }

    /// Takes the whole tables, the baseline for later differences; `None` until all lists are complete.
    pub(crate) fn take_whole(&mut self) -> Option<TableChanges> {
        if !self.is_complete() {
            return None;
        }
        self.forget_changes();
        self.ranges = self.current_ranges();
        let services = self.services.records.keys().filter_map(|key| Some((key.clone(), Some(self.service(key)?))));
        let slices = self.slices.records.keys().filter_map(|key| Some((key.clone(), Some(self.slice(key)?))));
        Some(TableChanges {
            cluster: Some(self.cluster()),
            services: services.collect(),
            slices: slices.collect(),
            mesh: self.mesh.values().filter_map(|(key, _)| self.mesh_routes(key)).collect(),
            policy: None,
        })
    }

    /// The changes since the tables or a difference were last taken; `None` if there are none.
    pub(crate) fn take_difference(&mut self) -> Option<TableChanges> {
        let have_ranges_changed = self.may_ranges_differ && self.refresh_ranges();
        let cluster = (have_ranges_changed || self.has_cluster_changed).then(|| self.cluster());
        let services = self.changed_services.iter().map(|key| (key.clone(), self.service(key))).collect();
        let slices = self.changed_slices.iter().map(|key| (key.clone(), self.slice(key))).collect();
        let mesh = self.changed_mesh.iter().filter_map(|key| self.mesh_routes(key)).collect();
        self.forget_changes();
        Some(TableChanges { cluster, services, slices, mesh, policy: None })
            .filter(|changes| *changes != TableChanges::default())
    }

    /// Forgets what has changed. The next thing to take is then the whole tables.
    pub(crate) fn forget_changes(&mut self) {
        self.changed_services.clear();
        self.changed_slices.clear();
        self.changed_mesh.clear();
        self.may_ranges_differ = false;
        self.has_cluster_changed = false;
    }

    /// Adds the findings about the objects.
    pub(crate) fn add_findings(&self, findings: &mut ObjectFindings) {
        for (key, record) in &self.cidrs.records {
            findings.add_diagnostics(("networking.k8s.io/v1", "ServiceCIDR"), key, record, Vec::new());
        }
        for (key, record) in &self.mesh.records {
            findings.add_diagnostics(("v1", "ConfigMap"), key, record, Vec::new());
        }
        let ranges = self.current_ranges();
        for (key, record) in &self.services.records {
            let addresses = record.value.iter().flat_map(|service| &service.entry.addresses);
            let mut diagnostics: Vec<_> =
                addresses.filter_map(|address| self.diagnose_cluster_ip(key, *address)).collect();
            if let Some(service) = &record.value {
                diagnostics.extend(self.diagnose_external_ports(key, service, &ranges).take(MAX_DIAGNOSTICS));
            }
            findings.add_diagnostics(("v1", "Service"), key, record, diagnostics);
        }
        for (key, record) in &self.slices.records {
            // A slice without a Service of ours gets no traffic whatever it says.
            if record.value.as_ref().is_none_or(|slice| self.services.value(&slice.entry.service).is_some()) {
                let addresses =
                    record.value.iter().flat_map(|slice| &slice.entry.endpoints).map(|endpoint| endpoint.address);
                let diagnostics =
                    addresses.filter(|address| contains(&ranges, *address)).map(ObjectDiagnostic::ServiceAddress);
                let diagnostics = diagnostics.take(MAX_DIAGNOSTICS).collect();
                findings.add_diagnostics(("discovery.k8s.io/v1", "EndpointSlice"), key, record, diagnostics);
            }
        }
    }

    fn diagnose_cluster_ip(&self, key: &str, address: IpAddr) -> Option<ObjectDiagnostic> {
        if let Some(owner) = self.owner(address).filter(|owner| *owner != key) {
            return Some(ObjectDiagnostic::AddressTaken { address, owner: owner.to_owned() });
        }
        let is_outside = !self.declared_ranges.is_empty() && !contains(&self.declared_ranges, address);
        is_outside.then_some(ObjectDiagnostic::OutsideRanges(address))
    }

    fn diagnose_external_ports<'a>(
        &'a self,
        key: &'a str,
        service: &'a ReducedService,
        ranges: &'a [Prefix],
    ) -> impl Iterator<Item = ObjectDiagnostic> {
        let node_ports =
            service.entry.external.iter().flat_map(|it| &it.node_ports).map(ExternalServicePort::node_port);
        let ports = node_ports.chain(service.health_port.map(ExternalServicePort::health_port));
        let of_addresses = external_addresses(&service.entry)
            .filter_map(move |address| self.diagnose_external_address(key, &service.entry, address, ranges));
        ports.filter_map(move |external_port| self.diagnose_external_port(key, external_port)).chain(of_addresses)
    }

    fn diagnose_external_port(&self, key: &str, external_port: ExternalServicePort) -> Option<ObjectDiagnostic> {
        let owner = self.external_ports.owner(external_port).filter(|owner| *owner != key)?;
        Some(ObjectDiagnostic::ExternalPortTaken {
            lost: external_port.describe_loss(),
            shared: external_port.to_string(),
            owner: owner.to_owned(),
        })
    }

    fn diagnose_external_address(
        &self,
        key: &str,
        service: &Service,
        address: IpAddr,
        ranges: &[Prefix],
    ) -> Option<ObjectDiagnostic> {
        if contains(ranges, address) || contains(&self.pool, address) {
            return Some(ObjectDiagnostic::InsideCluster(address));
        }
        ExternalServicePort::all_at(address, service)
            .find_map(|external_port| self.diagnose_external_port(key, external_port))
    }

    fn owner(&self, address: IpAddr) -> Option<&str> {
        self.claims.get(&address)?.first().map(|(_, key)| key.as_str())
    }

    fn current_ranges(&self) -> Vec<Prefix> {
        let outside = self.claims.keys().filter(|address| !contains(&self.declared_ranges, **address));
        outermost(outside.map(|address| Prefix::host(*address)).chain(self.declared_ranges.iter().copied()))
    }

    /// Brings the ranges up to date, and marks the objects with an address that has entered or left them. Returns whether
    /// they have changed.
    fn refresh_ranges(&mut self) -> bool {
        let current = self.current_ranges();
        if current == self.ranges {
            return false;
        }
        let before = std::mem::replace(&mut self.ranges, current.clone());
        let has_moved = |address| contains(&current, address) != contains(&before, address);
        let touched =
            self.slices.values().filter(|(_, slice)| slice.entry.endpoints.iter().any(|it| has_moved(it.address)));
        self.changed_slices.extend(touched.map(|(key, _)| key.clone()));
        self.mark_external(has_moved);
        true
    }

    /// Marks the Services that have such an external address as changed.
    fn mark_external(&mut self, is_meant: impl Fn(IpAddr) -> bool) {
        let touched = self.services.values().filter(|(_, service)| external_addresses(&service.entry).any(&is_meant));
        self.changed_services.extend(touched.map(|(key, _)| key.clone()));
    }

    fn cluster(&self) -> ClusterInfo {
        ClusterInfo {
            service_ranges: self.ranges.clone(),
            node_port_ranges: self.node_port_ranges().to_vec(),
            unmoved: self.unmoved.clone(),
            balancer_ranges: self.edge.balancer_ranges.clone(),
            is_excluded: self.node.as_ref().is_some_and(|node| node.is_excluded),
            underlay: self.node.as_ref().map(|node| node.underlay.clone()).unwrap_or_default(),
            egress: self.edge.egress.clone(),
            mesh_settings: self.mesh.values().find_map(|(_, entry)| match entry {
                ReducedMesh::Settings(text) => Some(text.clone()),
                ReducedMesh::Routes(_) => None,
            }),
        }
    }

    /// The entry of the tables that a ConfigMap stands for.
    fn mesh_routes(&self, key: &str) -> Option<(String, Option<MeshRoutes>)> {
        let routes = if let Some(ReducedMesh::Routes(routes)) = self.mesh.value(key) { Some(routes) } else { None };
        Some((mesh::service_of(key)?, routes.cloned()))
    }

    fn service(&self, key: &str) -> Option<Service> {
        let mut service = self.services.value(key)?.entry.clone();
        service.addresses.retain(|address| self.owner(*address) == Some(key));
        if let Some(mut external) = service.external.take() {
            let is_usable = |address: &IpAddr| {
                service.addresses.iter().any(|own| own.is_ipv4() == address.is_ipv4())
                    && self.diagnose_external_address(key, &service, *address, &self.ranges).is_none()
            };
            external.addresses.retain(is_usable);
            external.balancer_addresses.retain(is_usable);
            external
                .node_ports
                .retain(|port| self.diagnose_external_port(key, ExternalServicePort::node_port(port)).is_none());
            service.external = Some(external);
        }
        (!service.addresses.is_empty()).then_some(service)
    }

    fn slice(&self, key: &str) -> Option<EndpointSlice> {
        let reduced = self.slices.value(key)?;
        let mut slice = reduced.seen_from(self.node.as_ref().and_then(|node| node.zone.as_deref()));
        slice.endpoints.retain(|endpoint| !contains(&self.ranges, endpoint.address));
        if reduced.is_of_proxies {
            keep_last_proxies(&mut slice.endpoints);
        }
        Some(slice)
    }
}

fn external_addresses(service: &Service) -> impl Iterator<Item = IpAddr> {
    service.external.iter().flat_map(|it| it.addresses.iter().chain(&it.balancer_addresses)).copied()
}

fn claims_of(record: Option<&ObjectRecord<ReducedService>>) -> Vec<(IpAddr, i64)> {
    let Some(ObjectRecord { created_s, value: Some(service), .. }) = record else { return Vec::new() };
    service.entry.addresses.iter().map(|address| (*address, *created_s)).collect()
}

/// Whether one of these sorted, disjoint ranges contains the address.
fn contains(ranges: &[Prefix], address: IpAddr) -> bool {
    let after = ranges.partition_point(|range| range.addr() <= address);
    after.checked_sub(1).and_then(|index| ranges.get(index)).is_some_and(|range| range.contains(address))
}
