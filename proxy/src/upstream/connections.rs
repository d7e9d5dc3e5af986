//! The open connections to one instance that further requests can use.

use std::sync::Arc;

use hyper::client::conn::{http1, http2};
use parking_lot::Mutex;

use super::speak::MAX_STREAMS;
use super::upload::Payload;
use crate::clock::now_ms;

/// How long a connection of HTTP/1.1 stays idle. Many servers close theirs after 5 s, and a request could cross that.
const HTTP1_IDLE_MS: u64 = 3000;
/// The same for HTTP/2, where a server says which requests it has not begun.
const HTTP2_IDLE_MS: u64 = 60_000;

#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// The newest comes last and is used first.
    idle: Mutex<Vec<Idle>>,
    multiplexed: Mutex<Vec<Multiplexed>>,
    /// Locked while a connection of HTTP/2 is opened, so that a burst of requests opens one.
    pub(super) opening: tokio::sync::Mutex<()>,
    /// Whether they carry one client's login, and so stay for as long as the server lets them.
    is_private: bool,
}

#[derive(Debug)]
pub(super) struct Http1Connection {
    pub(super) transport_id: u64,
    pub(super) sender: http1::SendRequest<Payload>,
}

/// Room for one request on a connection of HTTP/2.
pub(super) struct Http2Stream {
    pub(super) sender: http2::SendRequest<Payload>,
    pub(super) slot: StreamSlot,
}

/// A token that counts as one stream of its connection until it is dropped.
#[derive(Debug)]
pub(super) struct StreamSlot(Arc<()>);

#[derive(Debug)]
struct Idle {
    connection: Http1Connection,
    since_ms: u64,
}

#[derive(Debug)]
struct Multiplexed {
    transport_id: u64,
    sender: http2::SendRequest<Payload>,
    /// Each [`StreamSlot`] holds a clone.
    slots: Arc<()>,
    used_ms: u64,
}

impl Connections {
    pub(super) fn private() -> Self {
        Self { is_private: true, ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.idle.lock().is_empty() && self.multiplexed.lock().is_empty()
    }

    pub(super) fn take_idle(&self, transport_id: u64, now_ms: u64) -> Option<http1::SendRequest<Payload>> {
        let mut all = self.idle.lock();
        // Nobody sweeps private connections.
        if self.is_private {
            all.retain(Idle::is_open);
        }

        let index = all.iter().rposition(|idle| idle.connection.transport_id == transport_id && idle.is_open())?;
        let newest = all.remove(index);
        if newest.has_expired(now_ms) && !self.is_private {
            return None;
        }
        Some(newest.connection.sender)
    }

    pub(super) fn add_idle(&self, connection: Http1Connection) {
        if !connection.sender.is_closed() {
            self.idle.lock().push(Idle { connection, since_ms: now_ms() });
        }
    }

    pub(super) fn take_stream(&self, transport_id: u64, now_ms: u64) -> Option<Http2Stream> {
        let mut all = self.multiplexed.lock();
        all.retain(|connection| !connection.sender.is_closed());

        let connection = all.iter_mut().find(|connection| {
            connection.transport_id == transport_id && connection.in_flight() < MAX_STREAMS as usize
        })?;
        connection.used_ms = now_ms;
        Some(connection.stream())
    }

    /// Adds a connection of HTTP/2, and takes its first stream.
    pub(super) fn add_multiplexed(&self, transport_id: u64, sender: http2::SendRequest<Payload>) -> Http2Stream {
        let connection = Multiplexed { transport_id, sender, slots: Arc::new(()), used_ms: now_ms() };
        let stream = connection.stream();
        self.multiplexed.lock().push(connection);
        stream
    }

    /// Sends no further request on the connection that a slot belongs to.
    pub(super) fn retire(&self, slot: &StreamSlot) {
        self.multiplexed.lock().retain(|connection| !Arc::ptr_eq(&connection.slots, &slot.0));
    }

    /// Closes the connections that have been idle for too long.
    pub(crate) fn sweep(&self, now_ms: u64) {
        self.idle.lock().retain(|idle| !idle.has_expired(now_ms) && idle.is_open());
        self.multiplexed.lock().retain(|connection| !connection.has_expired(now_ms));
    }
}

impl Idle {
    fn is_open(&self) -> bool {
        !self.connection.sender.is_closed()
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.since_ms + HTTP1_IDLE_MS
    }
}

impl Multiplexed {
    fn in_flight(&self) -> usize {
        Arc::strong_count(&self.slots) - 1
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        now_ms >= self.used_ms + HTTP2_IDLE_MS && self.in_flight() == 0
    }

    fn stream(&self) -> Http2Stream {
        Http2Stream { sender: self.sender.clone(), slot: StreamSlot(Arc::clone(&self.slots)) }
    }
}
