//! Decides which Service has which address. Nothing here does input or output, or reads a clock.
//!
//! Services first keep what they have, then get what they ask for, then what they had before, and then any address;
//! the older Service always comes first. A Service shares an address only if it asks for it. An address is given out only while no status shows it and no write that may still succeed has it.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;

use k8s_openapi::api::core::v1::ObjectReference;
use overlay_wire::edge::{AddressRange, MAX_ADDRESSES, is_announceable};

use super::claim::{AddressClaim, BalancerRequest};
use super::refusal::{AllocationRefusal, ServiceIpFamily};
use crate::edge::AddressPool;

/// How many freed addresses are remembered.
const MAX_REMEMBERED: usize = 1024;
/// The most free addresses of a pool that are counted.
const MAX_COUNTED: usize = 1024;
/// The most addresses searched per range. A range may have no usable one among billions.
const MAX_SEARCHED: usize = 1 << 16;

/// The objects that a plan is made from.
pub(super) struct AllocationInputs<'a> {
    /// The pools in effect by name, the oldest first.
    pub(super) pools: Vec<(&'a str, &'a AddressPool)>,
    /// The names of EgressAddresses, by address.
    pub(super) egress: BTreeMap<IpAddr, &'a str>,
    /// The names of Nodes, by address.
    pub(super) nodes: BTreeMap<IpAddr, &'a str>,
    /// The Services by key.
    pub(super) services: &'a BTreeMap<String, AddressClaim>,
}

/// The statuses to write and the refusals to report.
#[derive(Debug, Default)]
pub(super) struct AllocationPlan {
    pub(super) changes: Vec<ServiceStatusChange>,
    /// The Services that lack an address, the oldest first.
    pub(super) refusals: Vec<(ObjectReference, AllocationRefusal)>,
    /// The used and the free addresses of each pool.
    pub(super) pools: BTreeMap<String, (u64, u64)>,
}

/// A new status for one version of a Service.
#[derive(Debug)]
pub(super) struct ServiceStatusChange {
    pub(super) service: ObjectReference,
    /// All its addresses, in the order of its families.
    pub(super) addresses: Vec<IpAddr>,
    /// The new ones among them.
    pub(super) assigned: Vec<IpAddr>,
    /// The addresses that it loses, each with the reason.
    pub(super) released: Vec<(IpAddr, String)>,
}

/// Allocation state that the objects do not record.
#[derive(Debug, Default)]
pub(super) struct AddressAllocator {
    /// By Service, a version and the addresses of all changes that were planned for it. Until the watch shows another version, any
    /// of those changes may have been written.
    planned: BTreeMap<String, (String, Vec<IpAddr>)>,
    /// The addresses that our Services had at the last plan, each with its Service.
    held: BTreeMap<IpAddr, String>,
    /// The addresses that they have given up, the latest last. Clients may still use them, so they are given out last.
    freed: VecDeque<IpAddr>,
    /// The Service that had each of those.
    former_owners: BTreeMap<IpAddr, String>,
    /// By Service, its request when it last kept all its addresses. Of two that can no longer share one, the one that has changed gives way.
    stable_requests: BTreeMap<String, BalancerRequest>,
}

/// A Service whose status is ours to write, and what it has been granted so far.
struct ServiceAllocation<'a> {
    key: &'a str,
    claim: &'a AddressClaim,
    granted: Vec<IpAddr>,
    released: Vec<(IpAddr, String)>,
    refusals: Vec<AllocationRefusal>,
}

impl ServiceAllocation<'_> {
    fn has(&self, family: ServiceIpFamily) -> bool {
        self.granted.iter().any(|address| ServiceIpFamily::of(*address) == family)
    }
}

impl AddressAllocator {
    /// Plans the changes that these objects call for. Planning again from the same objects gives the same addresses.
    pub(super) fn plan(&mut self, inputs: &AllocationInputs<'_>) -> AllocationPlan {
        self.planned.retain(|key, (version, _)| inputs.services.get(key).is_some_and(|it| it.version == *version));
        let (mut round, mut allocations) = AllocationRound::begin(inputs);
        let held =
            allocations.iter().flat_map(|it| it.claim.assigned.iter().map(|address| (*address, it.key.to_owned())));
        self.note_freed(held.collect());
        let mut assignees: Vec<_> = allocations.iter_mut().collect();
        assignees.sort_by_cached_key(|it| self.stable_requests.get(it.key) != it.claim.request.as_ref());
        assignees.iter_mut().for_each(|allocation| round.keep(allocation, &allocation.claim.ingress));
        let kept = allocations.iter().filter(|it| !it.granted.is_empty() && it.released.is_empty());
        self.stable_requests = kept.filter_map(|it| Some((it.key.to_owned(), it.claim.request.clone()?))).collect();
        for allocation in &mut allocations {
            round.keep(allocation, self.planned.get(allocation.key).map_or(&[], |(_, addresses)| addresses));
        }
        for allocation in &mut allocations {
            round.grant_requested(allocation);
        }
        let former_owners: BTreeSet<_> =
            self.former_owners.iter().map(|(address, key)| (key.as_str(), *address)).collect();
        for (key, address) in former_owners {
            if let Some(allocation) = allocations.iter_mut().find(|it| it.key == key) {
                round.restore(allocation, address);
            }
        }
        for allocation in &mut allocations {
            round.grant_any(allocation, &self.freed);
        }
        let (mut plan, is_automatic) =
            (AllocationPlan::default(), inputs.pools.iter().any(|(_, pool)| pool.is_automatic));
        plan.pools = inputs.pools.iter().map(|(name, pool)| ((*name).to_owned(), round.usage(pool))).collect();
        for ServiceAllocation { key, claim, mut granted, released, refusals } in allocations {
            // Another controller may still serve a Service that does not ask for the overlay.
            let is_for_us = is_automatic || claim.request.as_ref().is_some_and(|request| request.is_explicit);
            let is_reported = |refusal: &AllocationRefusal| {
                is_for_us || !inputs.pools.is_empty() && !matches!(refusal, AllocationRefusal::NoPool(..))
            };
            let refusals = refusals.into_iter().filter(is_reported);
            plan.refusals.extend(refusals.map(|refusal| (claim.reference(), refusal)));
            let primary = claim.request.as_ref().and_then(|request| request.families.first().copied());
            granted.sort_by_key(|address| Some(ServiceIpFamily::of(*address)) != primary);
            if granted != claim.ingress || granted != claim.assigned {
                let (_, planned) = self.planned.entry(key.to_owned()).or_insert((claim.version.clone(), Vec::new()));
                planned.retain(|address| !granted.contains(address));
                planned.splice(0..0, granted.iter().copied());
                let assigned = granted.iter().filter(|address| !claim.assigned.contains(address)).copied().collect();
                plan.changes.push(ServiceStatusChange {
                    service: claim.reference(),
                    addresses: granted,
                    assigned,
                    released,
                });
            }
        }
        plan
    }

    fn note_freed(&mut self, held: BTreeMap<IpAddr, String>) {
        self.freed.retain(|address| !held.contains_key(address));
        for (address, key) in self.held.iter().filter(|(address, _)| !held.contains_key(address)) {
            self.freed.push_back(*address);
            self.former_owners.insert(*address, key.clone());
        }
        self.freed.drain(..self.freed.len().saturating_sub(MAX_REMEMBERED));
        self.former_owners.retain(|address, _| self.freed.contains(address));
        self.held = held;
    }
}

/// Addresses in the order in which they are given out, each with its place among the freed ones.
type FreeAddresses = VecDeque<(Option<usize>, IpAddr)>;

/// The addresses while one plan is made.
struct AllocationRound<'a> {
    inputs: &'a AllocationInputs<'a>,
    /// The Service that has each address for good: one that is not ours, or one that was granted it.
    owners: BTreeMap<IpAddr, &'a str>,
    /// All Services that were granted each address.
    assignees: BTreeMap<IpAddr, Vec<(&'a str, &'a AddressClaim)>>,
    /// The addresses that a Service is giving up. They are free once its status shows that.
    releasing: BTreeSet<IpAddr>,
    /// The Services that have each address in `externalIPs`.
    external: BTreeMap<IpAddr, Vec<&'a str>>,
    /// How many more addresses may be granted.
    capacity: usize,
    /// By pool and family, free addresses in the order of their use, each with the place at which it was freed.
    free: BTreeMap<(&'a str, ServiceIpFamily), FreeAddresses>,
}

impl<'a> AllocationRound<'a> {
    /// Excludes addresses that others own, and returns our Services, oldest first.
    fn begin(inputs: &'a AllocationInputs<'a>) -> (Self, Vec<ServiceAllocation<'a>>) {
        let is_pooled = |address: &IpAddr| inputs.pools.iter().any(|(_, pool)| pool.contains(*address));
        let (mut owners, mut external) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
        let (mut allocations, mut uses) = (Vec::new(), BTreeMap::<IpAddr, usize>::new());
        inputs.services.values().flat_map(|claim| &claim.ingress).for_each(|it| *uses.entry(*it).or_default() += 1);
        // Another controller's address is taken over only if the Service can keep it. That controller would write it back.
        let is_adoptable = |address: &IpAddr| {
            let is_taken = inputs.nodes.contains_key(address) || inputs.egress.contains_key(address);
            is_pooled(address) && is_usable(*address) && !is_taken && uses.get(address) == Some(&1)
        };
        for (key, claim) in inputs.services {
            let key = key.as_str();
            for address in claim.external.iter().filter(|address| is_pooled(address)) {
                external.entry(*address).or_default().push(key);
            }
            let is_ours =
                |address| claim.assigned.contains(address) || (claim.request.is_some() && is_adoptable(address));
            if claim.has_other_ingress || !claim.ingress.iter().all(is_ours) {
                owners.extend(claim.ingress.iter().filter(|address| is_pooled(address)).map(|address| (*address, key)));
            } else {
                let (granted, released, refusals) = Default::default();
                allocations.push(ServiceAllocation { key, claim, granted, released, refusals });
            }
        }
        allocations.sort_by_key(|allocation| &allocation.claim.created);
        // The nodes announce every address in the pools, whoever has assigned it.
        let capacity = MAX_ADDRESSES.saturating_sub(inputs.egress.len() + owners.len());
        (
            Self {
                inputs,
                owners,
                assignees: BTreeMap::new(),
                releasing: BTreeSet::new(),
                external,
                capacity,
                free: BTreeMap::new(),
            },
            allocations,
        )
    }

    /// Lets a Service keep those of these addresses that it may still have.
    fn keep(&mut self, allocation: &mut ServiceAllocation<'a>, addresses: &[IpAddr]) {
        for &address in addresses {
            if allocation.granted.contains(&address) {
                continue;
            }
            match self.reason_to_release(allocation, address) {
                None => self.grant(allocation, address),
                Some(why) => {
                    let is_new = allocation.released.iter().all(|(other, _)| *other != address);
                    if is_new && allocation.claim.ingress.contains(&address) {
                        allocation.released.push((address, why));
                    }
                    self.releasing.insert(address);
                }
            }
        }
    }

    fn reason_to_release(&self, allocation: &ServiceAllocation<'a>, address: IpAddr) -> Option<String> {
        let Some(request) = &allocation.claim.request else {
            return Some("the Service is no longer a load balancer of the overlay".to_owned());
        };
        let family = ServiceIpFamily::of(address);
        let requested = match self.requested(request) {
            Ok(requested) => requested,
            Err(refusal) => return Some(refusal.why()),
        };
        if !request.families.contains(&family) {
            return Some(AllocationRefusal::OtherFamily(address).why());
        }
        if allocation.has(family)
            || requested.iter().any(|other| ServiceIpFamily::of(*other) == family && *other != address)
        {
            return Some("the Service asks for another address".to_owned());
        }
        self.check(allocation.claim, request, address).err().map(|refusal| refusal.why())
    }

    fn grant_requested(&mut self, allocation: &mut ServiceAllocation<'a>) {
        let Some(request) = &allocation.claim.request else { return };
        let requested = match self.requested(request) {
            Ok(requested) => requested,
            Err(refusal) => return allocation.refusals.push(refusal),
        };
        for &address in requested {
            if allocation.granted.contains(&address) {
                continue;
            }
            let other_user = self.external.get(&address).into_iter().flatten().find(|key| **key != allocation.key);
            match (self.check(allocation.claim, request, address), other_user) {
                (Err(refusal), _) => allocation.refusals.push(refusal),
                (Ok(()), Some(key)) => {
                    allocation.refusals.push(AllocationRefusal::Taken(address, "Service", (*key).to_owned()))
                }
                (Ok(()), None) if self.releasing.contains(&address) => {}
                (Ok(()), None) => self.grant(allocation, address),
            }
        }
    }

    /// Returns an address to the Service that had it, as after an error in its pool.
    fn restore(&mut self, allocation: &mut ServiceAllocation<'a>, address: IpAddr) {
        if self.is_free(address) && self.reason_to_release(allocation, address).is_none() {
            self.grant(allocation, address);
        }
    }

    /// Gives a Service an address in each family in which it has none and asks for none.
    fn grant_any(&mut self, allocation: &mut ServiceAllocation<'a>, freed: &VecDeque<IpAddr>) {
        let Some(request) = &allocation.claim.request else { return };
        let Ok(requested) = self.requested(request) else { return };
        let mut without_pool = Vec::new();
        for &family in &request.families {
            if allocation.has(family) || requested.iter().any(|address| ServiceIpFamily::of(*address) == family) {
                continue;
            }
            match self.pick(request, family, freed) {
                Ok(address) => self.grant(allocation, address),
                Err(refusal @ AllocationRefusal::NoPool(..)) => without_pool.push(refusal),
                Err(refusal) => allocation.refusals.push(refusal),
            }
        }
        if !request.is_flexible || without_pool.len() == request.families.len() {
            allocation.refusals.extend(without_pool);
        }
        allocation.refusals.dedup();
    }

    /// The addresses that a Service asks for, unless it asks for something that makes no sense.
    fn requested(&self, request: &'a BalancerRequest) -> Result<&'a [IpAddr], AllocationRefusal> {
        match &request.pool {
            Some(name) if self.inputs.pools.iter().all(|(other, _)| other != name) => {
                Err(AllocationRefusal::UnknownPool(name.clone()))
            }
            _ => request.addresses.as_deref().map_err(AllocationRefusal::clone),
        }
    }

    /// Whether a Service may have an address. `externalIPs` do not count here: anybody may write them, and they must not take a
    /// load balancer's address away.
    fn check(&self, claim: &AddressClaim, request: &BalancerRequest, address: IpAddr) -> Result<(), AllocationRefusal> {
        let mut pools = self.inputs.pools.iter().filter(|(name, _)| request.pool.as_ref().is_none_or(|it| it == name));
        if !pools.any(|(_, pool)| pool.contains(address)) {
            return Err(AllocationRefusal::Outside(address, request.pool.clone()));
        }
        if !is_usable(address) {
            return Err(AllocationRefusal::Unusable(address));
        }
        if let Some(assignees) = self.assignees.get(&address) {
            return assignees.iter().try_for_each(|assignee| claim.may_share(address, *assignee));
        }
        if let Some((kind, name)) = self.owner(address) {
            return Err(AllocationRefusal::Taken(address, kind, name.to_owned()));
        }
        if self.capacity == 0 { Err(AllocationRefusal::Limit) } else { Ok(()) }
    }

    /// The kind and the name of the object that has an address.
    fn owner(&self, address: IpAddr) -> Option<(&'static str, &'a str)> {
        let all = [("Node", &self.inputs.nodes), ("EgressAddress", &self.inputs.egress), ("Service", &self.owners)];
        all.into_iter().find_map(|(kind, names)| Some((kind, *names.get(&address)?)))
    }

    /// The free address that has been free for longest, in the pools that a Service may use.
    fn pick(
        &mut self,
        request: &BalancerRequest,
        family: ServiceIpFamily,
        freed: &VecDeque<IpAddr>,
    ) -> Result<IpAddr, AllocationRefusal> {
        let inputs = self.inputs;
        let is_eligible = |(name, pool): &&(&str, &AddressPool)| {
            request.pool.as_ref().map_or(pool.is_automatic, |it| it == name) && ranges(pool, family).next().is_some()
        };
        let pools: Vec<_> = inputs.pools.iter().filter(is_eligible).collect();
        if pools.is_empty() {
            return Err(AllocationRefusal::NoPool(family, request.pool.clone()));
        }
        if self.capacity == 0 {
            return Err(AllocationRefusal::Limit);
        }
        let mut firsts = Vec::new();
        for (name, pool) in pools {
            let mut free = self.free.remove(&(*name, family)).unwrap_or_else(|| self.list_free(pool, family, freed));
            while free.front().is_some_and(|(_, address)| self.owners.contains_key(address)) {
                free.pop_front();
            }
            firsts.extend(free.front().copied());
            self.free.insert((*name, family), free);
        }
        let best = firsts.into_iter().min_by_key(|(place, _)| *place);
        best.map(|(_, address)| address).ok_or_else(|| AllocationRefusal::Exhausted(family, request.pool.clone()))
    }

    /// As many free addresses of a pool as one plan can use.
    fn list_free(
        &self,
        pool: &AddressPool,
        family: ServiceIpFamily,
        freed: &VecDeque<IpAddr>,
    ) -> VecDeque<(Option<usize>, IpAddr)> {
        let places: BTreeMap<_, _> = freed.iter().enumerate().map(|(place, address)| (*address, place)).collect();
        let (mut free, mut seen) = (Vec::new(), BTreeSet::new());
        let all = ranges(pool, family).flat_map(|range| range.iter().take(MAX_SEARCHED));
        for address in
            all.filter(|address| self.is_free(*address) && seen.insert(*address)).take(self.capacity + places.len())
        {
            free.push((places.get(&address).copied(), address));
        }
        free.sort_by_key(|(place, _)| *place);
        free.into()
    }

    fn is_free(&self, address: IpAddr) -> bool {
        let is_in_use = self.releasing.contains(&address) || self.external.contains_key(&address);
        is_usable(address) && !is_in_use && self.owner(address).is_none()
    }

    /// How many addresses of a pool Services have, and how many are free.
    fn usage(&self, pool: &AddressPool) -> (u64, u64) {
        let all = pool.ranges.iter().flat_map(|range| range.iter().take(2 * MAX_COUNTED));
        let free: BTreeSet<IpAddr> = all.filter(|address| self.is_free(*address)).take(MAX_COUNTED).collect();
        (self.owners.keys().filter(|address| pool.contains(**address)).count() as u64, free.len() as u64)
    }

    fn grant(&mut self, allocation: &mut ServiceAllocation<'a>, address: IpAddr) {
        self.capacity -= usize::from(self.owners.insert(address, allocation.key).is_none());
        self.assignees.entry(address).or_default().push((allocation.key, allocation.claim));
        allocation.granted.push(address);
    }
}

fn ranges(pool: &AddressPool, family: ServiceIpFamily) -> impl Iterator<Item = &AddressRange> {
    pool.ranges.iter().filter(move |range| range.is_ipv4() == (family == ServiceIpFamily::Ipv4))
}

/// Whether an address is ever given out. Some equipment takes .0 and .255 for broadcast addresses, and the first address of an IPv6
/// subnet belongs to its routers (RFC 4291 section 2.6.1).
fn is_usable(address: IpAddr) -> bool {
    is_announceable(address)
        && match address {
            IpAddr::V4(v4) => !matches!(v4.octets(), [.., 0 | 255]),
            IpAddr::V6(v6) => !matches!(v6.segments(), [.., 0, 0, 0, 0]),
        }
}
