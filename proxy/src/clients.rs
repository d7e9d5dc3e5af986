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

/// The requests that may be in flight for each connection that is allowed.
const REQUESTS_PER_CONNECTION: u32 = 2;

/// How long `status` shows a client that had too many connections.
const CROWDED_SHOWN_MS: u64 = 60_000;

/// The daemon's name for the clients that are not in the cluster.
const OUTSIDE_CLIENT: &str = "outside";

/// The connections and requests of all clients.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    pub(crate) connections: AtomicU32,
    requests: AtomicU32,
    by_client: Mutex<HashMap<IpAddr, ClientUsage>>,
    crowded: Mutex<Option<Crowded>>,
}

#[derive(Debug, Default)]
struct ClientUsage {
    connections: u32,
    requests: Arc<AtomicU32>,
}

/// A connection's handle on its [`ClientUsage`], through which requests are counted without a lock.
#[derive(Debug)]
struct ClientHandle {
    key: IpAddr,
    requests: Arc<AtomicU32>,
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
    client: Option<ClientHandle>,
    /// Its requests in flight.
    pub(crate) requests: AtomicU32,
    /// Its responses that wait for the client to read on.
    pub(crate) unread: AtomicU32,
    /// When a request last began or ended, or the client last read on; 0 before the first request.
    pub(crate) active_ms: AtomicU64,
    /// Whether it should end after the requests in flight, because it need not pass the proxy any more.
    pub(crate) is_ending: AtomicBool,
}

impl Clients {
    /// Admits a connection, unless there are too many.
    pub(crate) fn admit(&'static self, limits: &ProxyDefinition) -> Option<ConnectionPermit> {
        let is_full = self.connections.fetch_add(1, Relaxed) >= limits.max_connections;
        let permit = ConnectionPermit {
            clients: self,
            client: None,
            requests: AtomicU32::new(0),
            unread: AtomicU32::new(0),
            active_ms: AtomicU64::new(0),
            is_ending: AtomicBool::new(false),
        };

        // Dropping the permit takes the connection out of the count again.
        if is_full { None } else { Some(permit) }
    }

    /// The client of the mesh that has reached this limit of connections in the last minute.
    pub(crate) fn crowded(&self, limit: u32, now_ms: u64) -> Option<String> {
        let last = self.crowded.lock().clone()?;
        (last.limit == limit && now_ms < last.at_ms + CROWDED_SHOWN_MS).then_some(last.name)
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
        let mut by_client = self.clients.by_client.lock();
        let usage = by_client.entry(key).or_default();
        usage.connections += 1;

        self.client = Some(ClientHandle { key, requests: Arc::clone(&usage.requests) });
        usage.connections <= limits.max_client_connections
    }

    /// Makes the connection end after the requests in flight.
    pub(crate) fn end_connection(&self) {
        self.is_ending.store(true, Relaxed);
    }

    /// Counts a request, and says whether it is within the limits. A refusal takes room too, so it also gets a permit.
    pub(crate) fn begin_request(
        self: &Arc<Self>,
        limits: &ProxyDefinition,
        now_ms: u64,
    ) -> (RequestPermit, Result<(), Reason>) {
        self.requests.fetch_add(1, Relaxed);
        self.active_ms.store(now_ms, Relaxed);
        let all_requests = self.clients.requests.fetch_add(1, Relaxed);
        let client_requests = self.client.as_ref().map_or(0, |client| client.requests.fetch_add(1, Relaxed));

        let admission = if client_requests >= limits.max_client_connections * REQUESTS_PER_CONNECTION {
            Err(Reason::ClientBusy)
        } else if all_requests >= limits.max_connections * REQUESTS_PER_CONNECTION {
            Err(Reason::ProxyBusy)
        } else {
            Ok(())
        };
        (RequestPermit { connection: Arc::clone(self), is_unread: false }, admission)
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        self.clients.connections.fetch_sub(1, Relaxed);
        let Some(client) = &self.client else { return };

        let mut by_client = self.clients.by_client.lock();
        if let Some(usage) = by_client.get_mut(&client.key)
            && usage.connections > 1
        {
            usage.connections -= 1;
        } else {
            by_client.remove(&client.key);
        }
    }
}

/// One request's place within the limits.
#[derive(Debug)]
pub(crate) struct RequestPermit {
    connection: Arc<ConnectionPermit>,
    is_unread: bool,
}

impl RequestPermit {
    /// Notes that a part of the response was handed to the connection, which asks for more once the client has read on.
    pub(crate) fn mark_unread(&mut self) {
        if !std::mem::replace(&mut self.is_unread, true) {
            self.connection.unread.fetch_add(1, Relaxed);
            self.connection.active_ms.store(now_ms(), Relaxed);
        }
    }

    /// Notes that it has asked for more.
    pub(crate) fn mark_read(&mut self) {
        if std::mem::take(&mut self.is_unread) {
            self.connection.unread.fetch_sub(1, Relaxed);
        }
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        self.mark_read();
        self.connection.active_ms.store(now_ms(), Relaxed);
        self.connection.requests.fetch_sub(1, Relaxed);
        self.connection.clients.requests.fetch_sub(1, Relaxed);
        if let Some(client) = &self.connection.client {
            client.requests.fetch_sub(1, Relaxed);
        }
    }
}
