//! The state of streams (WebSockets that carry datagrams where UDP is blocked), shared by the driver, their thread and `status`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use overlay_config::HttpProxy;
use overlay_routing::gossip::{MAX_MEMBERS, StreamTarget};
use overlay_wire::HostId;
use overlay_wire::relay::StreamId;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The streams that this host should open.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct StreamOrders {
    pub(crate) targets: Vec<StreamTarget>,
    pub(crate) proxy: Option<HttpProxy>,
}

/// The other end of a stream.
#[derive(Debug, Clone)]
pub(crate) struct StreamEnd {
    pub(crate) remote: SocketAddr,
    pub(crate) proxy: Option<HttpProxy>,
}

#[derive(Debug, Default)]
pub(crate) struct StreamTable {
    pub(crate) orders: watch::Sender<StreamOrders>,
    open: Mutex<BTreeMap<StreamId, StreamEnd>>,
    /// Why the last call failed: for each listener, and under `None` for those known only by address.
    failures: Mutex<BTreeMap<Option<HostId>, String>>,
}

/// A stream's entry in the table.
pub(crate) struct StreamGuard<'a>(&'a StreamTable, StreamId);

impl StreamTable {
    pub(crate) fn register(&self, stream: StreamId, end: StreamEnd) -> StreamGuard<'_> {
        self.open.lock().insert(stream, end);
        StreamGuard(self, stream)
    }

    /// The other end of a stream; `None` if it has ended, or is a predecessor's.
    pub(crate) fn end_of(&self, stream: StreamId) -> Option<StreamEnd> {
        self.open.lock().get(&stream).cloned()
    }

    pub(crate) fn count(&self) -> usize {
        self.open.lock().len()
    }

    pub(crate) fn note_failure(&self, listener: Option<HostId>, why: String) {
        let failures = &mut *self.failures.lock();
        if failures.len() >= MAX_MEMBERS {
            failures.clear();
        }
        failures.insert(listener, why);
    }

    /// Why the last call to a member failed, and the last one to an address.
    pub(crate) fn failure(&self, member: HostId) -> Option<String> {
        let failures = self.failures.lock();
        [None, Some(member)].iter().filter_map(|key| failures.get(key).cloned()).reduce(|all, why| all + "; " + &why)
    }
}

impl Drop for StreamGuard<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1);
    }
}
