//! One request's use of an instance. The request counts as in flight there until its lease is dropped.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_routes::balance::{AttemptOutcome, InstanceHealth};

use super::client_pool::{ClientPool, ClientUpstream};
use super::connections::{ConnectionPool, IdleConnection, LastUse};
use super::http1::Http1Connection;
use super::http2::Http2Connection;
use super::pool::{InstancePool, UpstreamInstance};
use super::task::OwnedTask;

/// The longest silence of an instance that knows that the client has closed. The client has most likely left.
pub(super) const CLOSED_CLIENT_TIMEOUT: Duration = Duration::from_secs(300);
/// The same over HTTP/2, which can tell an instance only by cancelling the request.
pub(super) const CLOSED_CLIENT_TIMEOUT_HTTP2: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct InstanceLease {
    pool: Arc<InstancePool>,
    pub(super) instance: Arc<UpstreamInstance>,
    /// In the mesh, the client's own connections.
    client: Option<Arc<ClientUpstream>>,
    /// The connections that carry the client's login.
    login_connections: Option<Arc<ConnectionPool>>,
    pub(super) http1: Option<Http1Connection>,
    /// Set if that connection may serve another request.
    pub(super) last_use: Option<LastUse>,
    /// Its place on a connection of HTTP/2.
    pub(super) http2: Option<Arc<Http2Connection>>,
    /// The task that sends the rest of its body there.
    pub(super) upload: Option<OwnedTask>,
}

impl InstanceLease {
    pub(super) fn new(
        pool: &Arc<InstancePool>,
        instance: Arc<UpstreamInstance>,
        client_pool: Option<&ClientPool>,
        login_connections: Option<Arc<ConnectionPool>>,
    ) -> Self {
        pool.in_flight.fetch_add(1, Relaxed);
        instance.health.in_flight.fetch_add(1, Relaxed);

        let client = client_pool.map(|client_pool| client_pool.upstream(&instance));
        Self {
            pool: Arc::clone(pool),
            instance,
            client,
            login_connections,
            http1: None,
            last_use: None,
            http2: None,
            upload: None,
        }
    }

    pub(super) fn is_in_mesh(&self) -> bool {
        self.client.is_some()
    }

    /// The address at which a new connection is opened.
    pub(super) fn address(&self) -> SocketAddr {
        match &self.client {
            Some(client) => SocketAddr::new(client.ticket, self.instance.ticket_port.load(Relaxed)),
            None => self.instance.address,
        }
    }

    /// The connections that this request may use.
    pub(super) fn connections(&self) -> &ConnectionPool {
        let shared = self.client.as_ref().map_or(&self.instance.connections, |client| &client.connections);
        self.login_connections.as_deref().unwrap_or(shared)
    }

    /// The record of the attempts to connect.
    pub(super) fn reachability(&self) -> &InstanceHealth {
        self.client.as_ref().map_or(&self.instance.health, |client| &client.reachability)
    }

    /// Notes that the instance binds logins to connections. A shared connection may have one now, so it is not reused.
    pub(super) fn note_bound_logins(&mut self) {
        self.instance.binds_logins.store(true, Relaxed);
        if self.login_connections.is_none() {
            self.last_use = None;
            self.retire_http2_connection();
        }
    }

    pub(super) fn retire_http2_connection(&self) {
        if let Some(connection) = &self.http2 {
            self.connections().retire(connection);
        }
    }

    /// Notes the end of the attempt, and returns whether it has ejected the instance.
    pub(super) fn record_outcome(&self, outcome: AttemptOutcome, now_ms: u64) -> bool {
        if outcome == AttemptOutcome::Unreachable {
            return self.reachability().note(outcome, now_ms);
        }
        if let Some(client) = &self.client {
            client.reachability.note(AttemptOutcome::Answered, now_ms);
        }
        self.instance.health.note(outcome, now_ms)
    }

    /// Keeps the connection for the next request. Both bodies must have ended.
    pub(super) fn keep_connection(&mut self) {
        // A server that has responded early may never read the rest.
        if let Some(last_use) = self.last_use
            && let Some(connection) = self.http1.take_if(|connection| connection.control.blocked_since_ms().is_none())
        {
            self.connections().add_idle(IdleConnection { connection, last_use });
        }
    }

    /// Takes the task that may still be sending the request.
    pub(super) fn take_unfinished_task(&mut self) -> Option<OwnedTask> {
        let task = self.http1.take().map(Http1Connection::into_task).or(self.upload.take());
        task.filter(|task| !task.is_finished())
    }

    /// Tells the instance that the client has closed its side, and returns the silence that it is still allowed.
    pub(super) fn pass_on_close(&self) -> Duration {
        let Some(connection) = &self.http1 else { return CLOSED_CLIENT_TIMEOUT_HTTP2 };
        connection.control.shut_down();
        CLOSED_CLIENT_TIMEOUT
    }
}

impl Drop for InstanceLease {
    fn drop(&mut self) {
        self.pool.in_flight.fetch_sub(1, Relaxed);
        self.instance.health.in_flight.fetch_sub(1, Relaxed);
    }
}
