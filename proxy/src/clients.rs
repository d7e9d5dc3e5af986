//! The limits on connections and requests, in all and for each client, and what a connection's watchdog needs to know.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use overlay_routes::limit::client_key;
use overlay_routes::{ProxyDefinition, Reason};
use parking_lot::Mutex;

use crate::clock::now_ms;

/// The requests that may be under way for each connection that is allowed.
const REQUESTS_PER_CONNECTION: u32 = 2;

/// The daemon's name for the clients that are not in the cluster.
const OUTSIDE_CLIENT: &str = "outside";

/// The connections and requests of all clients.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    pub(crate) connections: AtomicU32,
    requests: AtomicU32,
    /// Each client's connections, and its requests.
    each: Mutex<HashMap<IpAddr, (u32, Arc<AtomicU32>)>>,
    crowded: Mutex<Option<Crowded>>,
}

/// The client of the mesh that last had too many connections.
#[derive(Debug, Clone)]
struct Crowded {
    name: String,
    at_ms: u64,
    limit: u32,
}

/// One connection's place within the limits.
#[derive(Debug)]
pub(crate) struct ConnectionPermit {
    clients: &'static Clients,
    /// `None` for a proxy in front, which stands for many clients.
    client: Option<(IpAddr, Arc<AtomicU32>)>,
    /// Its requests under way.
    pub(crate) requests: AtomicU32,
    /// Its answers that wait for the client to read on.
    pub(crate) unread: AtomicU32,
    /// When a request last began or ended, or the client last read on; 0 before the first request.
    pub(crate) active_ms: AtomicU64,
    /// Whether it should end after the requests under way, because it need not pass the proxy any more.
    pub(crate) is_ending: AtomicBool,
}

impl Clients {
    /// Admits a connection, unless there are too many.
    pub(crate) fn admit(&'static self, limits: &ProxyDefinition) -> Option<ConnectionPermit> {
        let is_full = self.connections.fetch_add(1, Relaxed) >= limits.max_connections;
        let (requests, unread, active_ms, is_ending) = Default::default();
        Some(ConnectionPermit { clients: self, client: None, requests, unread, active_ms, is_ending })
            .filter(|_| !is_full)
    }

    /// The client of the mesh that has reached this limit of connections in the last minute.
    pub(crate) fn crowded(&self, limit: u32, now_ms: u64) -> Option<String> {
        self.crowded
            .lock()
            .clone()
            .filter(|last| last.limit == limit && now_ms < last.at_ms + 60_000)
            .map(|last| last.name)
    }
}

impl ConnectionPermit {
    /// Counts the connection against its client, and returns whether that has room for it.
    pub(crate) fn assign(&mut self, address: IpAddr, limits: &ProxyDefinition) -> bool {
        self.count_under(client_key(address), limits)
    }

    /// The same in the mesh, where each address is a client of its own. Anybody can be a client from outside, so those get no place
    /// once half of all are taken.
    pub(crate) fn assign_in_mesh(&mut self, address: IpAddr, name: &str, limits: &ProxyDefinition) -> bool {
        if name == OUTSIDE_CLIENT {
            return self.assign(address, limits)
                && self.clients.connections.load(Relaxed) <= limits.max_connections.div_ceil(2);
        }
        let has_room = self.count_under(address, limits);
        if !has_room {
            *self.clients.crowded.lock() =
                Some(Crowded { name: name.to_owned(), at_ms: now_ms(), limit: limits.max_client_connections });
        }
        has_room
    }

    fn count_under(&mut self, key: IpAddr, limits: &ProxyDefinition) -> bool {
        let mut each = self.clients.each.lock();
        let (connections, requests) = each.entry(key).or_default();
        *connections += 1;
        self.client = Some((key, Arc::clone(requests)));
        *connections <= limits.max_client_connections
    }

    /// Counts a request, even one that is then refused.
    pub(crate) fn begin(
        self: &Arc<Self>,
        limits: &ProxyDefinition,
        now_ms: u64,
    ) -> (RequestPermit, Result<(), Reason>) {
        self.requests.fetch_add(1, Relaxed);
        self.active_ms.store(now_ms, Relaxed);
        let all = self.clients.requests.fetch_add(1, Relaxed);
        let own = self.client.as_ref().map_or(0, |(_, requests)| requests.fetch_add(1, Relaxed));
        let verdict = match () {
            () if own >= limits.max_client_connections * REQUESTS_PER_CONNECTION => Err(Reason::ClientBusy),
            () if all >= limits.max_connections * REQUESTS_PER_CONNECTION => Err(Reason::ProxyBusy),
            () => Ok(()),
        };
        (RequestPermit { permit: Arc::clone(self), is_unread: false }, verdict)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.clients.connections.fetch_sub(1, Relaxed);
        let Some((key, _)) = &self.client else { return };
        let mut each = self.clients.each.lock();
        match each.get_mut(key) {
            Some((connections @ 2.., _)) => *connections -= 1,
            _ => _ = each.remove(key),
        }
    }
}

/// One request's place within the limits.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    permit: Arc<ConnectionPermit>,
    is_unread: bool,
}

impl RequestPermit {
    /// Notes that a part of the answer was handed to the connection, which asks for more once the client has read on.
    pub(crate) fn hand_over(&mut self) {
        if !std::mem::replace(&mut self.is_unread, true) {
            self.permit.unread.fetch_add(1, Relaxed);
            self.permit.active_ms.store(now_ms(), Relaxed);
        }
    }

    /// Notes that it has asked for more.
    pub(crate) fn go_on(&mut self) {
        if std::mem::take(&mut self.is_unread) {
            self.permit.unread.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.go_on();
        self.permit.active_ms.store(now_ms(), Relaxed);
        self.permit.requests.fetch_sub(1, Relaxed);
        self.permit.clients.requests.fetch_sub(1, Relaxed);
        self.permit.client.as_ref().inspect(|(_, requests)| _ = requests.fetch_sub(1, Relaxed));
    }
}
