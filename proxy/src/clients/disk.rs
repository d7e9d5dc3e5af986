//! Keeps buffered uploads within a budget on disk. When it is used up, the largest users give way.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_routes::Reason;

use super::ClientLimiter;
use super::fairness::{Allocation, EvictionRanking};
use super::overload::OverloadLimit;
use super::permits::RequestPermit;
use crate::clock::now_ms;

/// The most bytes of all buffered uploads together.
pub(crate) const DISK_BUDGET_BYTES: u64 = 1 << 30;
/// The most bytes of one that stay in memory.
pub(crate) const SPOOL_MEMORY_BYTES: usize = 64 * 1024;

/// The part of the budget that one request holds.
#[derive(Debug)]
pub(crate) struct DiskShare(Arc<RequestPermit>);

impl DiskShare {
    pub(crate) fn new(permit: Arc<RequestPermit>) -> Self {
        Self(permit)
    }

    /// Takes more, and fails if this request is the one that has to give way.
    pub(crate) fn grow(&self, bytes: u64) -> Result<(), Reason> {
        let clients = self.0.connection.clients;
        self.0.spooled_bytes.fetch_add(bytes, Relaxed);
        if clients.spooled_bytes.fetch_add(bytes, Relaxed) + bytes > DISK_BUDGET_BYTES {
            free_space(clients);
        }
        if self.0.evicted.is_raised() { Err(Reason::ProxyBusy) } else { Ok(()) }
    }
}

impl Drop for DiskShare {
    fn drop(&mut self) {
        self.0.connection.clients.spooled_bytes.fetch_sub(self.0.spooled_bytes.swap(0, Relaxed), Relaxed);
    }
}

/// Requests that were ended already do not count, because their files are about to go.
fn free_space(clients: &ClientLimiter) {
    let mut allocations = Vec::new();
    for request in clients.requests_in_flight().iter().filter(|request| !request.evicted.is_raised()) {
        let mut allocation = Allocation::from(request);
        allocation.size = request.spooled_bytes.load(Relaxed) as usize;
        allocations.extend((allocation.size > 0).then_some(allocation));
    }

    let mut total_bytes: u64 = allocations.iter().map(|allocation| allocation.size as u64).sum();
    let mut ranking = EvictionRanking::new(allocations.into_iter(), now_ms());
    clients.incidents.note(OverloadLimit::Disk, || {
        ranking.describe_largest_clients(|bytes| format!("{} MiB", bytes.div_ceil(1 << 20)))
    });
    while total_bytes > DISK_BUDGET_BYTES
        && let Some(freed_bytes) = ranking.evict_above(0)
    {
        total_bytes -= freed_bytes as u64;
    }
}

#[cfg(test)]
mod tests {
    use hyper::Version;
    use overlay_routes::ProxyDefinition;

    use super::*;

    #[tokio::test]
    async fn largest_user_of_a_full_disk_gives_way() {
        let clients: &'static ClientLimiter = Box::leak(Box::default());
        let limits = ProxyDefinition::parse(r#"{"hosts": "pod"}"#).unwrap();
        let share = |client: u8| {
            let connection = clients.accept([192, 0, 2, client].into(), &limits).unwrap();
            DiskShare::new(connection.begin_request(Version::HTTP_2, 0))
        };

        let [large, small] = [1, 2].map(share);
        assert_eq!([large.grow(DISK_BUDGET_BYTES - 10), small.grow(10)], [Ok(()); 2]);
        assert_eq!([small.grow(1), large.grow(0)], [Ok(()), Err(Reason::ProxyBusy)]);

        drop(large);
        assert_eq!(clients.spooled_bytes.load(Relaxed), 11);
        assert_eq!(small.grow(DISK_BUDGET_BYTES), Err(Reason::ProxyBusy));
    }
}
