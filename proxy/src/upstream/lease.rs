//! One request's use of an instance. The request counts as in flight there until its lease is dropped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_routes::balance::{Health, Outcome};

use super::client_pool::{ClientPool, ClientUpstream};
use super::connections::{Connections, Http1Connection, StreamSlot};
use super::pool::{Instance, Pool};

#[derive(Debug)]
pub(super) struct Lease {
    pool: Arc<Pool>,
    pub(super) instance: Arc<Instance>,
    /// In the mesh, the client's own connections.
    client: Option<Arc<ClientUpstream>>,
    /// The connections that carry the client's login.
    private: Option<Arc<Connections>>,
    /// Its connection of HTTP/1.1, if that may serve another request.
    pub(super) connection: Option<Http1Connection>,
    /// Its place on a connection of HTTP/2.
    pub(super) stream: Option<StreamSlot>,
    /// The cause of its failure, for people.
    pub(super) cause: std::sync::OnceLock<String>,
}

impl Lease {
    pub(super) fn new(
        pool: &Arc<Pool>,
        instance: Arc<Instance>,
        client_pool: Option<&ClientPool>,
        private: Option<Arc<Connections>>,
    ) -> Self {
        pool.in_flight.fetch_add(1, Relaxed);
        instance.health.in_flight.fetch_add(1, Relaxed);

        let client = client_pool.map(|client_pool| client_pool.upstream(&instance));
        Self {
            pool: Arc::clone(pool),
            instance,
            client,
            private,
            connection: None,
            stream: None,
            cause: Default::default(),
        }
    }

    /// Notes the cause of a failure, and returns the failure.
    pub(super) fn explain<F>(&self, failure: F, cause: String) -> F {
        let _ = self.cause.set(cause);
        failure
    }

    /// The address at which a new connection is opened.
    pub(super) fn address(&self) -> SocketAddr {
        match &self.client {
            Some(client) => SocketAddr::new(client.ticket, self.instance.number.load(Relaxed)),
            None => self.instance.address,
        }
    }

    /// The connections that this request may use.
    pub(super) fn connections(&self) -> &Connections {
        let shared = self.client.as_ref().map_or(&self.instance.connections, |client| &client.connections);
        self.private.as_deref().unwrap_or(shared)
    }

    /// The record of the attempts to connect.
    pub(super) fn reachability(&self) -> &Health {
        self.client.as_ref().map_or(&self.instance.health, |client| &client.reachability)
    }

    /// Notes that the instance binds logins to connections. A shared connection may have one now, so it is not reused.
    pub(super) fn note_bound_logins(&mut self) {
        self.instance.binds_logins.store(true, Relaxed);
        if self.private.is_none() {
            self.connection = None;
            self.retire_http2_connection();
        }
    }

    pub(super) fn retire_http2_connection(&self) {
        if let Some(slot) = &self.stream {
            self.connections().retire(slot);
        }
    }

    /// Notes the end of the attempt, and returns whether it has ejected the instance.
    pub(super) fn note(&self, outcome: Outcome, now_ms: u64) -> bool {
        if outcome == Outcome::Unreachable {
            return self.reachability().note(outcome, now_ms);
        }
        if let Some(client) = &self.client {
            client.reachability.note(Outcome::Answered, now_ms);
        }
        self.instance.health.note(outcome, now_ms)
    }

    /// Keeps the connection for the next request. Both bodies must have ended.
    pub(super) fn keep_connection(&mut self) {
        if let Some(connection) = self.connection.take() {
            self.connections().add_idle(connection);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.pool.in_flight.fetch_sub(1, Relaxed);
        self.instance.health.in_flight.fetch_sub(1, Relaxed);
    }
}
