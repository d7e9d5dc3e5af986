//! Chooses the connection or request to evict when the proxy is at a limit and a new one (the *newcomer*) arrives.
//!
//! Ranking all clients takes a pass over all of them. One ranking therefore serves every newcomer of a short period, so
//! that a flood costs little.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};

use super::permits::{ClientId, ConnectionPermit, RequestPermit};

/// How long a ranking is used.
const RANKING_LIFETIME_MS: u64 = 100;
/// The silence after which anybody's connection counts as idle. Until then, its next request may well be on the way.
const IDLE_MS: u64 = 5000;
/// A client is small beside a group that has this many times as much in excess.
const SMALL_SHARE: usize = 8;
/// The most clients that a report names.
const MAX_NAMED: usize = 8;

/// The capacity that one connection or request takes.
#[derive(Debug, Clone)]
pub(super) struct Allocation {
    owner: AllocationOwner,
    client: ClientId,
    group: Option<ClientGroup>,
    active_ms: u64,
    /// 1, or its bytes if the resource is memory.
    pub(super) size: usize,
}

#[derive(Debug, Clone)]
enum AllocationOwner {
    Connection(Weak<ConnectionPermit>),
    Request(Weak<RequestPermit>),
}

/// Many small clients that can crowd out the rest together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum ClientGroup {
    /// The clients of the mesh that are not in the cluster.
    Outsiders,
    /// The clients of one site, whose instances may hang.
    Site(usize),
}

impl From<&Arc<ConnectionPermit>> for Allocation {
    fn from(permit: &Arc<ConnectionPermit>) -> Self {
        let client = permit.client();
        let group = client.is_outsider().then_some(ClientGroup::Outsiders);
        let owner = AllocationOwner::Connection(Arc::downgrade(permit));

        // A proxy in front carries many clients, so it never counts as a large client.
        let size = if permit.is_intermediary.load(Relaxed) { 0 } else { 1 };
        Self { owner, client, group, active_ms: permit.active_ms.load(Relaxed), size }
    }
}

impl From<&Arc<RequestPermit>> for Allocation {
    fn from(permit: &Arc<RequestPermit>) -> Self {
        let client = permit.client();
        let group =
            if client.is_outsider() { ClientGroup::Outsiders } else { ClientGroup::Site(permit.site_id.load(Relaxed)) };
        let owner = AllocationOwner::Request(Arc::downgrade(permit));
        Self { owner, client, group: Some(group), active_ms: permit.active_ms.load(Relaxed), size: 1 }
    }
}

impl Allocation {
    pub(super) fn has_same_owner(&self, other: &Self) -> bool {
        match (&self.owner, &other.owner) {
            (AllocationOwner::Connection(own), AllocationOwner::Connection(other)) => own.ptr_eq(other),
            (AllocationOwner::Request(own), AllocationOwner::Request(other)) => own.ptr_eq(other),
            _ => false,
        }
    }

    /// Whether its owner has neither ended nor been told to.
    fn is_held(&self) -> bool {
        match &self.owner {
            AllocationOwner::Connection(permit) => permit.upgrade().is_some_and(|permit| !permit.evicted.is_raised()),
            AllocationOwner::Request(permit) => permit.upgrade().is_some_and(|permit| !permit.evicted.is_raised()),
        }
    }

    /// Its connection, if that has been without a request since the allocation was made.
    fn idle_connection(&self) -> Option<Arc<ConnectionPermit>> {
        let AllocationOwner::Connection(permit) = &self.owner else { return None };
        let permit = permit.upgrade()?;
        let is_quiet = permit.is_idle() && !permit.is_blocked.load(Relaxed);
        (is_quiet && permit.active_ms.load(Relaxed) == self.active_ms).then_some(permit)
    }

    /// Ends its owner, and returns whether that frees any capacity.
    fn evict(&self) -> bool {
        let was_held = self.is_held();
        match &self.owner {
            AllocationOwner::Connection(permit) => {
                if let Some(permit) = permit.upgrade() {
                    permit.evicted.raise();
                }
            }
            AllocationOwner::Request(permit) => {
                if let Some(permit) = permit.upgrade() {
                    permit.evict();
                }
            }
        }
        was_held
    }
}

/// The clients that use one resource. In each of its lists, the last allocation is evicted first.
#[derive(Debug, Default)]
pub(super) struct EvictionRanking {
    created_ms: u64,
    shares: HashMap<IpAddr, ClientShare>,
    by_size: BTreeSet<(usize, IpAddr)>,
    idle: Vec<Allocation>,
    /// The allocations by which one group exceeds half of the capacity.
    excess: Vec<Allocation>,
}

/// One client's allocations.
#[derive(Debug, Default)]
struct ClientShare {
    size: usize,
    allocations: Vec<Allocation>,
}

impl EvictionRanking {
    pub(super) fn new(allocations: impl Iterator<Item = Allocation>, now_ms: u64) -> Self {
        let mut allocations: Vec<Allocation> = allocations.filter(Allocation::is_held).collect();
        allocations.sort_by_cached_key(|allocation| {
            (allocation.idle_connection().is_some(), allocation.size, Reverse(allocation.active_ms))
        });

        let mut ranking = Self { created_ms: now_ms, excess: excess_of_largest_group(&allocations), ..Self::default() };
        for allocation in allocations {
            let share = ranking.shares.entry(allocation.client.address).or_default();
            share.size += allocation.size;
            share.allocations.push(allocation);
        }
        ranking.by_size = ranking.shares.iter().map(|(address, share)| (share.size, *address)).collect();
        ranking.idle = ranking.idle_connections(now_ms);
        ranking
    }

    pub(super) fn is_current(&self, now_ms: u64) -> bool {
        now_ms < self.created_ms + RANKING_LIFETIME_MS
    }

    /// Evicts one allocation for the newcomer's sake, and returns whether any had to give way.
    pub(super) fn evict_for(&mut self, newcomer: Allocation) -> bool {
        let own_size = self.held_by(newcomer.client.address) + 1;
        let has_evicted = self.evict_idle()
            || self.evict_larger_client(&newcomer, own_size)
            || self.evict_excess(&newcomer, own_size);

        if has_evicted {
            self.change_share(newcomer.client.address, |share| {
                share.size += newcomer.size;
                share.allocations.insert(0, newcomer);
            });
        }
        has_evicted
    }

    /// Evicts an allocation of the largest client if that has more than `size`, and returns the size of the allocation.
    pub(super) fn evict_above(&mut self, size: usize) -> Option<usize> {
        loop {
            let &(_, address) = self.by_size.last().filter(|(largest, _)| *largest > size)?;
            let allocation = self.change_share(address, |share| {
                let allocation = share.allocations.pop()?;
                share.size -= allocation.size;
                Some(allocation)
            })?;

            if allocation.evict() {
                return Some(allocation.size);
            }
        }
    }

    /// Names the largest clients with their sizes.
    pub(super) fn describe_largest_clients(&self, show_size: impl Fn(usize) -> String) -> String {
        let mut names = Vec::new();
        for (size, address) in self.by_size.iter().rev().take(MAX_NAMED) {
            let allocation = self.shares.get(address).and_then(|share| share.allocations.first());
            names.extend(allocation.map(|allocation| format!("{} ({})", allocation.client, show_size(*size))));
        }

        if self.by_size.len() > MAX_NAMED {
            names.push(format!("and {} more", self.by_size.len() - MAX_NAMED));
        }
        names.join(", ")
    }

    /// The size of a client's share, without the short allocations that have come and gone since the ranking was made.
    fn held_by(&mut self, address: IpAddr) -> usize {
        self.change_share(address, |share| {
            while share.allocations.first().is_some_and(|allocation| !allocation.is_held()) {
                share.size -= share.allocations.remove(0).size;
            }
            share.size
        })
    }

    fn evict_idle(&mut self) -> bool {
        while let Some(allocation) = self.idle.pop() {
            if allocation.idle_connection().is_some() && allocation.evict() {
                return true;
            }
        }
        false
    }

    /// Anybody can be an outsider, so one never ends the work of the cluster's own clients.
    fn evict_larger_client(&mut self, newcomer: &Allocation, own_size: usize) -> bool {
        let largest = self.by_size.last().and_then(|(_, address)| self.shares.get(address)?.allocations.first());
        if newcomer.client.is_outsider() && largest.is_some_and(|allocation| !allocation.client.is_outsider()) {
            return false;
        }
        self.evict_above(own_size).is_some()
    }

    /// Only a small client may take the place of a group's member. A large one could otherwise oust them one by one.
    fn evict_excess(&mut self, newcomer: &Allocation, own_size: usize) -> bool {
        if newcomer.client.is_outsider() || own_size * SMALL_SHARE > self.excess.len().max(SMALL_SHARE) {
            return false;
        }
        while let Some(allocation) = self.excess.pop_if(|allocation| allocation.group != newcomer.group) {
            if allocation.evict() {
                return true;
            }
        }
        false
    }

    fn change_share<T>(&mut self, address: IpAddr, change: impl FnOnce(&mut ClientShare) -> T) -> T {
        let share = self.shares.entry(address).or_default();
        self.by_size.remove(&(share.size, address));

        let result = change(share);
        if share.size > 0 {
            self.by_size.insert((share.size, address));
        }
        result
    }

    /// The connections that have been silent for a while, and those on which a large client has just got a response.
    fn idle_connections(&self, now_ms: u64) -> Vec<Allocation> {
        let largest = self.by_size.last().map_or(0, |(size, _)| *size);
        let is_large = |allocation: &Allocation| self.shares[&allocation.client.address].size * 2 > largest;

        let mut idle = Vec::new();
        for allocation in self.shares.values().flat_map(|share| &share.allocations) {
            let Some(connection) = allocation.idle_connection() else { continue };
            if now_ms >= allocation.active_ms + IDLE_MS
                || is_large(allocation) && connection.has_had_request.load(Relaxed)
            {
                idle.push(allocation.clone());
            }
        }
        idle.sort_by_cached_key(|allocation| (is_large(allocation), Reverse(allocation.active_ms)));
        idle
    }
}

fn excess_of_largest_group(allocations: &[Allocation]) -> Vec<Allocation> {
    let mut counts = HashMap::<ClientGroup, usize>::new();
    let mut excess = Vec::new();

    for allocation in allocations {
        let Some(group) = allocation.group else { continue };
        let count = counts.entry(group).or_default();
        *count += 1;
        if *count > allocations.len().div_ceil(2) {
            excess.push(allocation.clone());
        }
    }
    excess
}
