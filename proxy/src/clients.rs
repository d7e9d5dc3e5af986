//! Shares the proxy's capacity for connections, requests and memory among its clients.
//!
//! While there is capacity, admission only counts. At a limit, a new connection or request (the *newcomer*) takes the place of
//! an idle connection, or of a client that has more than it has. Only a newcomer that is itself among the largest clients is refused.

mod disk;
mod fairness;
mod memory;
mod overload;
mod permits;
mod refusals;
mod weak_list;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};
use std::sync::{Arc, Once};
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_routes::{ProxyDefinition, Reason};
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};

pub(crate) use self::disk::{DISK_BUDGET_BYTES, DiskShare, SPOOL_MEMORY_BYTES};
use self::fairness::{Allocation, EvictionRanking};
pub(crate) use self::overload::DeploymentKind;
use self::overload::{OverloadIncidents, OverloadLimit};
use self::permits::ClientUsage;
pub(crate) use self::permits::{BodyDirection, ClientId, ConnectionPermit, RequestPermit, StreamBacklog};
use self::refusals::ConnectionRefusals;
pub(crate) use self::refusals::{ConnectionLimit, UnloggedRefusals};
use self::weak_list::WeakList;
use crate::clock::now_ms;

/// The requests that may be in flight for each connection that is allowed.
const REQUESTS_PER_CONNECTION: u32 = 2;
/// The connections beyond the limit that may wait until their client is known.
const MAX_UNIDENTIFIED: u32 = 256;

/// The connections and requests of all clients.
#[derive(Debug)]
pub(crate) struct ClientLimiter {
    pub(crate) connections: AtomicU32,
    requests: AtomicU32,
    /// The file descriptors for connections and requests. Each may need one.
    max_descriptors: u32,
    is_memory_short: AtomicBool,
    /// The size of all buffered uploads.
    spooled_bytes: AtomicU64,
    by_client: Mutex<HashMap<IpAddr, Arc<ClientUsage>>>,
    connection_permits: WeakList<ConnectionPermit>,
    rankings: Mutex<HashMap<LimitedResource, EvictionRanking>>,
    incidents: OverloadIncidents,
    pub(crate) refusals: ConnectionRefusals,
    /// Starts the task that calls [`Self::check_memory`].
    pub(crate) memory_task_started: Once,
}

/// Something that clients compete for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum LimitedResource {
    Connections,
    Requests,
    /// The requests to one service, by the identity of its pool.
    Service(usize),
}

impl Default for ClientLimiter {
    fn default() -> Self {
        // The process raises its limit to the maximum. An eighth stays free for files and idle connections to instances.
        let descriptors = getrlimit(Resource::Nofile).maximum.and_then(|limit| u32::try_from(limit).ok());

        Self {
            connections: AtomicU32::new(0),
            requests: AtomicU32::new(0),
            max_descriptors: descriptors.unwrap_or(u32::MAX) / 8 * 7,
            is_memory_short: AtomicBool::new(false),
            spooled_bytes: AtomicU64::new(0),
            by_client: Mutex::default(),
            connection_permits: WeakList::default(),
            rankings: Mutex::default(),
            incidents: OverloadIncidents::default(),
            refusals: ConnectionRefusals::default(),
            memory_task_started: Once::new(),
        }
    }
}

impl ClientLimiter {
    /// Takes a connection in. [`Self::admit`] decides about it, once its client is known.
    pub(crate) fn accept(&'static self, peer: IpAddr, limits: &ProxyDefinition) -> Option<Arc<ConnectionPermit>> {
        let permit = Arc::new(ConnectionPermit::new(self, peer));
        let is_flooded = self.connections.load(Relaxed) > limits.max_connections + MAX_UNIDENTIFIED;
        if is_flooded
            && !self.try_evict(
                LimitedResource::Connections,
                OverloadLimit::Connections(limits.max_connections),
                Allocation::from(&permit),
            )
        {
            self.refusals.count(ConnectionLimit::Proxy, peer);
            return None;
        }

        self.connection_permits.insert(&permit);
        Some(permit)
    }

    /// Counts a connection against its client, and returns whether it may stay.
    pub(crate) fn admit(&self, permit: &Arc<ConnectionPermit>, client: ClientId, limits: &ProxyDefinition) -> bool {
        let usage = permit.assign(client);
        if usage.connections.load(Relaxed) > limits.max_client_connections {
            self.incidents.note(OverloadLimit::Client(limits.max_client_connections), || usage.client.to_string());
            self.refusals.count(ConnectionLimit::Client, usage.client.address);
            return false;
        }
        self.find_capacity(permit, limits)
    }

    /// Admits the connection of a trusted proxy in front. It stands for many clients, so only the limits of the whole apply.
    pub(crate) fn admit_intermediary(&self, permit: &Arc<ConnectionPermit>, limits: &ProxyDefinition) -> bool {
        permit.is_intermediary.store(true, Relaxed);
        self.find_capacity(permit, limits)
    }

    fn find_capacity(&self, permit: &Arc<ConnectionPermit>, limits: &ProxyDefinition) -> bool {
        let (limit, counted_as) = if self.connections.load(Relaxed) > limits.max_connections {
            (OverloadLimit::Connections(limits.max_connections), ConnectionLimit::Proxy)
        } else if self.lacks_descriptors() {
            (OverloadLimit::Descriptors(self.max_descriptors), ConnectionLimit::Descriptors)
        } else {
            return true;
        };

        let has_capacity = self.try_evict(LimitedResource::Connections, limit, Allocation::from(permit));
        if !has_capacity {
            self.refusals.count(counted_as, permit.client().address);
        }
        has_capacity
    }

    /// Decides whether a request may go on.
    pub(crate) fn admit_request(&self, permit: &Arc<RequestPermit>, limits: &ProxyDefinition) -> Result<(), Reason> {
        if let Some(usage) = permit.connection.usage()
            && usage.requests.load(Relaxed) > limits.max_client_connections * REQUESTS_PER_CONNECTION
        {
            self.incidents.note(OverloadLimit::Client(limits.max_client_connections), || usage.client.to_string());
            return Err(Reason::ClientBusy);
        }

        let has_capacity = if self.requests.load(Relaxed) > limits.max_connections * REQUESTS_PER_CONNECTION {
            self.try_evict(
                LimitedResource::Requests,
                OverloadLimit::Requests(limits.max_connections),
                Allocation::from(permit),
            )
        } else if self.lacks_descriptors() {
            let limit = OverloadLimit::Descriptors(self.max_descriptors);
            self.try_evict(LimitedResource::Requests, limit.clone(), Allocation::from(permit))
                || self.try_evict(LimitedResource::Connections, limit, Allocation::from(&permit.connection))
        } else {
            true
        };
        if has_capacity { Ok(()) } else { Err(Reason::ProxyBusy) }
    }

    /// Tries to find a place for a request whose service has reached its `max_requests`.
    pub(crate) fn try_evict_at_service(&self, permit: &Arc<RequestPermit>, service: &str, max_requests: u32) -> bool {
        let limit = OverloadLimit::Service { name: service.to_owned(), max_requests };
        self.try_evict(LimitedResource::Service(permit.pool_id.load(Relaxed)), limit, Allocation::from(permit))
    }

    /// Ends requests while they hold more memory than the budget, and returns when to check again.
    pub(crate) fn check_memory(&self, limits: &ProxyDefinition) -> Duration {
        let now_ms = now_ms();
        self.rankings.lock().retain(|_, ranking| ranking.is_current(now_ms));

        let budget_bytes = memory::budget_bytes(limits);
        let usage = memory::MemoryUsage::measure(self.requests_in_flight());
        self.is_memory_short.store(usage.is_short_of(budget_bytes), Relaxed);

        let interval = usage.time_to_fill(budget_bytes);
        usage.enforce(budget_bytes, &self.incidents);
        interval
    }

    /// The limits that were reached in the last minute.
    pub(crate) fn problems(&self, deployment: DeploymentKind<'_>, limits: &ProxyDefinition) -> Vec<Problem> {
        self.incidents.problems(deployment, limits)
    }

    pub(crate) fn open_connections(&self) -> Vec<Arc<ConnectionPermit>> {
        self.connection_permits.members()
    }

    fn lacks_descriptors(&self) -> bool {
        self.connections.load(Relaxed) + self.requests.load(Relaxed) > self.max_descriptors
    }

    fn requests_in_flight(&self) -> Vec<Arc<RequestPermit>> {
        if self.requests.load(Relaxed) == 0 {
            return Vec::new();
        }
        let connections = self.connection_permits.members();
        let busy = connections.iter().filter(|connection| !connection.is_idle());
        busy.flat_map(|connection| connection.request_permits.members()).collect()
    }

    /// Ends another's connection or request in favour of a newcomer, if that is fair.
    fn try_evict(&self, resource: LimitedResource, limit: OverloadLimit, newcomer: Allocation) -> bool {
        let now_ms = now_ms();
        let mut rankings = self.rankings.lock();
        let ranking = rankings.entry(resource).or_default();
        if !ranking.is_current(now_ms) {
            *ranking = EvictionRanking::new(
                self.allocations(resource).into_iter().filter(|allocation| !allocation.has_same_owner(&newcomer)),
                now_ms,
            );
        }

        self.incidents.note(limit, || ranking.describe_largest_clients(|count| count.to_string()));
        ranking.evict_for(newcomer)
    }

    /// Each [`Allocation`] describes a connection or request as a candidate for eviction.
    fn allocations(&self, resource: LimitedResource) -> Vec<Allocation> {
        match resource {
            LimitedResource::Connections => self.connection_permits.members().iter().map(Allocation::from).collect(),
            LimitedResource::Requests => self.requests_in_flight().iter().map(Allocation::from).collect(),
            LimitedResource::Service(pool_id) => {
                let requests = self.requests_in_flight();
                requests
                    .iter()
                    .filter(|request| request.pool_id.load(Relaxed) == pool_id)
                    .map(Allocation::from)
                    .collect()
            }
        }
    }
}

#[cfg(test)]
mod tests;
