//! The open connections to one instance that further requests can use.

use std::sync::Arc;

use parking_lot::Mutex;

use super::http1::{Http1Connection, NameCase};
use super::http2::Http2Connection;
use crate::clock::now_ms;

/// How long a connection of HTTP/1.1 stays idle. Many servers close theirs after 5 s, and a request could cross that.
const HTTP1_IDLE_MS: u64 = 3000;
/// The age up to which no server closes one. The shortest usual timeout is a second, and a round trip comes off that.
const HTTP1_FRESH_MS: u64 = 400;
/// How long a connection of HTTP/2 stays idle. There, a server says which requests it has not begun.
const HTTP2_IDLE_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct ConnectionPool {
    /// The newest comes last and is used first.
    idle: Mutex<Vec<IdleConnection>>,
    multiplexed: Mutex<Vec<MultiplexedConnection>>,
    /// Locked while a connection of HTTP/2 is opened, so that a burst of requests opens one.
    pub(super) opening: tokio::sync::Mutex<()>,
    /// Whether they carry one client's login, and so stay for as long as the server lets them.
    is_private: bool,
}

/// The idle connections that a request can use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReusePolicy {
    /// It can be sent again if the server closes at that moment.
    Any,
    OnlyFresh,
}

#[derive(Debug)]
pub(super) struct IdleConnection {
    pub(super) connection: Http1Connection,
    pub(super) last_use: LastUse,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct LastUse {
    pub(super) transport_id: u64,
    /// When the response began. The server may have been idle since then, however long the client took to read it.
    pub(super) responded_ms: u64,
}

#[derive(Debug)]
struct MultiplexedConnection {
    transport_id: u64,
    connection: Arc<Http2Connection>,
    used_ms: u64,
}

impl ConnectionPool {
    pub(super) fn private() -> Self {
        Self { is_private: true, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.idle.lock().is_empty() && self.multiplexed.lock().is_empty()
    }

    /// Takes the newest connection. One that is too old is closed, because a new one will take its place.
    pub(super) fn take_idle(
        &self,
        transport_id: u64,
        name_case: NameCase,
        reuse: ReusePolicy,
        now_ms: u64,
    ) -> Option<IdleConnection> {
        let mut all = self.idle.lock();
        // Nobody sweeps private connections.
        if self.is_private {
            all.retain(|idle| idle.connection.is_open());
        }

        let index = all.iter().rposition(|idle| {
            idle.last_use.transport_id == transport_id
                && (idle.connection.name_case == name_case || self.is_private)
                && idle.connection.is_open()
        })?;
        let newest = all.remove(index);
        let is_usable = match reuse {
            ReusePolicy::Any => !newest.has_expired(now_ms),
            ReusePolicy::OnlyFresh => newest.is_fresh(now_ms),
        };
        (is_usable || self.is_private).then_some(newest)
    }

    pub(super) fn add_idle(&self, idle: IdleConnection) {
        if idle.connection.is_open() {
            self.idle.lock().push(idle);
        }
    }

    /// Finds a connection of HTTP/2 with spare capacity. The reference counts as one stream until it is dropped.
    pub(super) fn take_stream(&self, transport_id: u64, now_ms: u64) -> Option<Arc<Http2Connection>> {
        let mut all = self.multiplexed.lock();
        all.retain(|known| known.connection.is_open());

        let known = all
            .iter_mut()
            .find(|known| known.transport_id == transport_id && known.connection.has_capacity(known.in_flight()))?;
        known.used_ms = now_ms;
        Some(Arc::clone(&known.connection))
    }

    /// Adds a connection of HTTP/2, and takes its first stream.
    pub(super) fn add_multiplexed(&self, transport_id: u64, connection: Http2Connection) -> Arc<Http2Connection> {
        let connection = Arc::new(connection);
        self.multiplexed.lock().push(MultiplexedConnection {
            transport_id,
            connection: Arc::clone(&connection),
            used_ms: now_ms(),
        });
        connection
    }

    /// Sends no further request on a connection.
    pub(super) fn retire(&self, connection: &Arc<Http2Connection>) {
        self.multiplexed.lock().retain(|known| !Arc::ptr_eq(&known.connection, connection));
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.idle.lock().retain(|idle| !idle.has_expired(now_ms) && idle.connection.is_open());
        self.multiplexed.lock().retain(|known| !known.has_expired(now_ms));
    }
}

impl IdleConnection {
    pub(super) fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms < self.last_use.responded_ms + HTTP1_FRESH_MS
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.last_use.responded_ms + HTTP1_IDLE_MS
    }
}

impl MultiplexedConnection {
    fn in_flight(&self) -> usize {
        Arc::strong_count(&self.connection) - 1
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.used_ms + HTTP2_IDLE_MS && self.in_flight() == 0
    }
}
