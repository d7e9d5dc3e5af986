//! The reduced objects of the cluster, and which entries of the tables have changed since they were last taken.
//!
//! A list is only ever replaced by a complete one, and no tables are given out before each has been complete once. The tables
//! depend on the objects alone, not on the order in which they arrived, so all nodes come to the same result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::kubernetes::{Cluster, EndpointSlice, Service, TableChanges};

use super::findings::Findings;
use super::flaw::Flaw;
use super::reduce::{MAX_FLAWS, Record, ReducedService};
use crate::api::outermost;

/// News about one kind of object.
#[derive(Debug)]
pub(crate) enum Update<T> {
    /// One object has changed or is gone.
    One(String, Option<Record<T>>),
    /// These are all the objects that there are.
    All(BTreeMap<String, Record<T>>),
}

/// The objects of one kind, by key.
#[derive(Debug)]
struct List<T> {
    records: BTreeMap<String, Record<T>>,
    is_complete: bool,
}

impl<T> Default for List<T> {
    fn default() -> Self {
        Self { records: BTreeMap::new(), is_complete: false }
    }
}

impl<T: PartialEq> List<T> {
    /// Applies an update. Returns the keys whose records have changed, each with its former record.
    fn apply(&mut self, update: Update<T>) -> Vec<(String, Option<Record<T>>)> {
        let mut former = match update {
            Update::One(key, Some(record)) => vec![(key.clone(), self.records.insert(key, record))],
            Update::One(key, None) => vec![(key.clone(), self.records.remove(&key))],
            Update::All(records) => {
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

/// What is known of the cluster.
#[derive(Debug, Default)]
pub(crate) struct Store {
    services: List<ReducedService>,
    slices: List<EndpointSlice>,
    cidrs: List<Vec<Prefix>>,
    policies: List<()>,
    /// The Services that have each ClusterIP, as creation time and key. The first one keeps it.
    claims: BTreeMap<IpAddr, BTreeSet<(i64, String)>>,
    /// The ranges of the setting or of the ServiceCIDR objects, sorted and disjoint.
    declared_ranges: Vec<Prefix>,
    /// The ranges as last taken: the declared ones, and each ClusterIP outside them as a single address.
    ranges: Vec<Prefix>,
    changed_services: BTreeSet<String>,
    changed_slices: BTreeSet<String>,
    may_ranges_differ: bool,
    /// Goes up whenever a record changes.
    revision: u64,
}

impl Store {
    /// Applies news about Services.
    pub(crate) fn update_services(&mut self, update: Update<ReducedService>) {
        for (key, former) in self.services.apply(update) {
            let (before, after) = (claims_of(former.as_ref()), claims_of(self.services.records.get(&key)));
            for (address, created_s) in &before {
                self.claims.entry(*address).or_default().remove(&(*created_s, key.clone()));
            }
            for (address, created_s) in &after {
                self.claims.entry(*address).or_default().insert((*created_s, key.clone()));
            }
            for (address, _) in before.iter().chain(&after) {
                match self.claims.get(address).filter(|rivals| !rivals.is_empty()) {
                    Some(rivals) => self.changed_services.extend(rivals.iter().map(|(_, key)| key.clone())),
                    None => drop(self.claims.remove(address)),
                }
                self.may_ranges_differ |= !contains(&self.declared_ranges, *address);
            }
            self.changed_services.insert(key);
            self.revision += 1;
        }
    }

    /// Applies news about EndpointSlices.
    pub(crate) fn update_slices(&mut self, update: Update<EndpointSlice>) {
        for (key, _) in self.slices.apply(update) {
            self.changed_slices.insert(key);
            self.revision += 1;
        }
    }

    /// Applies news about ServiceCIDRs.
    pub(crate) fn update_cidrs(&mut self, update: Update<Vec<Prefix>>) {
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

    /// Applies news about NetworkPolicies.
    pub(crate) fn update_policies(&mut self, update: Update<()>) {
        self.revision += self.policies.apply(update).len() as u64;
    }

    /// A number that changes whenever the findings may have.
    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Whether everything that the tables are made from has been listed.
    pub(crate) fn is_complete(&self) -> bool {
        self.services.is_complete && self.slices.is_complete && self.cidrs.is_complete
    }

    /// The whole tables, from which differences then count; `None` until all lists are complete.
    pub(crate) fn take_whole(&mut self) -> Option<TableChanges> {
        if !self.is_complete() {
            return None;
        }
        self.forget_changes();
        self.ranges = self.current_ranges();
        let services = self.services.records.keys().filter_map(|key| Some((key.clone(), Some(self.service(key)?))));
        let slices = self.slices.records.keys().filter_map(|key| Some((key.clone(), Some(self.slice(key)?))));
        let cluster = Some(Cluster { service_ranges: self.ranges.clone(), ..Cluster::default() });
        Some(TableChanges { cluster, services: services.collect(), slices: slices.collect() })
    }

    /// What has changed since the tables or a difference were last taken; `None` if nothing has.
    pub(crate) fn take_difference(&mut self) -> Option<TableChanges> {
        let cluster = if self.may_ranges_differ { self.refresh_ranges() } else { None };
        let services = self.changed_services.iter().map(|key| (key.clone(), self.service(key))).collect();
        let slices = self.changed_slices.iter().map(|key| (key.clone(), self.slice(key))).collect();
        self.forget_changes();
        Some(TableChanges { cluster, services, slices }).filter(|changes| *changes != TableChanges::default())
    }

    /// Forgets what has changed. The next thing to take is then the whole tables.
    pub(crate) fn forget_changes(&mut self) {
        self.changed_services.clear();
        self.changed_slices.clear();
        self.may_ranges_differ = false;
    }

    /// What there is to say about the objects.
    pub(crate) fn findings(&self) -> Findings {
        let mut findings = Findings::default();
        for (key, record) in &self.cidrs.records {
            findings.add_flaws(("networking.k8s.io/v1", "ServiceCIDR"), key, record, Vec::new());
        }
        for (key, record) in &self.services.records {
            let addresses = record.value.iter().flat_map(|service| &service.entry.addresses);
            let flaws = addresses.filter_map(|address| self.flaw_of_cluster_ip(key, *address)).collect();
            findings.add_flaws(("v1", "Service"), key, record, flaws);
            if record.value.as_ref().is_some_and(|service| service.is_exposed) {
                findings.add_exposed(key, record);
            }
        }
        let ranges = self.current_ranges();
        for (key, record) in &self.slices.records {
            // A slice without a Service of ours gets no traffic whatever it says.
            if record.value.as_ref().is_none_or(|slice| self.services.value(&slice.service).is_some()) {
                let addresses = record.value.iter().flat_map(|slice| &slice.endpoints).map(|endpoint| endpoint.address);
                let flaws = addresses.filter(|address| contains(&ranges, *address)).map(Flaw::ServiceAddress);
                let flaws = flaws.take(MAX_FLAWS).collect();
                findings.add_flaws(("discovery.k8s.io/v1", "EndpointSlice"), key, record, flaws);
            }
        }
        for (key, record) in &self.policies.records {
            findings.add_policy(key, record);
        }
        findings
    }

    fn flaw_of_cluster_ip(&self, key: &str, address: IpAddr) -> Option<Flaw> {
        if let Some(owner) = self.owner(address).filter(|owner| *owner != key) {
            return Some(Flaw::AddressTaken { address, owner: owner.to_owned() });
        }
        let is_outside = !self.declared_ranges.is_empty() && !contains(&self.declared_ranges, address);
        is_outside.then_some(Flaw::OutsideRanges(address))
    }

    fn owner(&self, address: IpAddr) -> Option<&str> {
        self.claims.get(&address)?.first().map(|(_, key)| key.as_str())
    }

    fn current_ranges(&self) -> Vec<Prefix> {
        let outside = self.claims.keys().filter(|address| !contains(&self.declared_ranges, **address));
        outermost(outside.map(|address| Prefix::host(*address)).chain(self.declared_ranges.iter().copied()))
    }

    /// Brings the ranges up to date, and marks the slices with an endpoint that has entered or left them.
    fn refresh_ranges(&mut self) -> Option<Cluster> {
        let current = self.current_ranges();
        if current == self.ranges {
            return None;
        }
        let has_moved = |address| contains(&current, address) != contains(&self.ranges, address);
        let touched = self.slices.values().filter(|(_, slice)| slice.endpoints.iter().any(|it| has_moved(it.address)));
        self.changed_slices.extend(touched.map(|(key, _)| key.clone()));
        self.ranges.clone_from(&current);
        Some(Cluster { service_ranges: current, ..Cluster::default() })
    }

    fn service(&self, key: &str) -> Option<Service> {
        let mut service = self.services.value(key)?.entry.clone();
        service.addresses.retain(|address| self.owner(*address) == Some(key));
        (!service.addresses.is_empty()).then_some(service)
    }

    fn slice(&self, key: &str) -> Option<EndpointSlice> {
        let mut slice = self.slices.value(key)?.clone();
        slice.endpoints.retain(|endpoint| !contains(&self.ranges, endpoint.address));
        Some(slice)
    }
}

fn claims_of(record: Option<&Record<ReducedService>>) -> Vec<(IpAddr, i64)> {
    let Some(Record { created_s, value: Some(service), .. }) = record else { return Vec::new() };
    service.entry.addresses.iter().map(|address| (*address, *created_s)).collect()
}

/// Whether one of these sorted, disjoint ranges contains the address.
fn contains(ranges: &[Prefix], address: IpAddr) -> bool {
    let after = ranges.partition_point(|range| range.addr() <= address);
    after.checked_sub(1).and_then(|index| ranges.get(index)).is_some_and(|range| range.contains(address))
}
