//! Keeps the memory of the requests in flight within a budget.
//!
//! Reserving every buffer that a request could fill would leave most of the budget unused. The proxy counts what
//! requests really hold instead, and the more often the less memory is left.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_routes::ProxyDefinition;

use super::disk::SPOOL_MEMORY_BYTES;
use super::fairness::{Allocation, EvictionRanking};
use super::overload::{OverloadIncidents, OverloadLimit};
use super::permits::RequestPermit;
use crate::clock::now_ms;

/// The budget for each of `max_connections`.
const BYTES_PER_CONNECTION: usize = 128 * 1024;
const MIN_BUDGET_BYTES: usize = 64 << 20;
/// The cost of a quiet request: its task, and the buffers of its connection to an instance.
const REQUEST_BYTES: usize = 32 * 1024;
/// The fastest growth that the checks keep up with: 2 GiB a second.
const GROWTH_BYTES_PER_MS: usize = 2 << 20;
const MIN_INTERVAL: Duration = Duration::from_millis(50);
const MAX_INTERVAL: Duration = Duration::from_millis(500);

pub(super) fn budget_bytes(limits: &ProxyDefinition) -> usize {
    (limits.max_connections as usize).saturating_mul(BYTES_PER_CONNECTION).max(MIN_BUDGET_BYTES)
}

/// The memory of all requests at one moment.
#[derive(Default)]
pub(super) struct MemoryUsage {
    allocations: Vec<Allocation>,
    body_bytes: usize,
    total_bytes: usize,
}

impl MemoryUsage {
    pub(super) fn measure(requests: Vec<Arc<RequestPermit>>) -> Self {
        let mut usage = Self::default();
        for request in requests.iter().filter(|request| !request.evicted.is_raised()) {
            let spooled_bytes = request.spooled_bytes.load(Relaxed).min(SPOOL_MEMORY_BYTES as u64) as usize;
            let body_bytes = request.body_bytes() + spooled_bytes;
            let mut allocation = Allocation::from(request);
            // A head is kept for retries, and written once more for the instance.
            allocation.size = REQUEST_BYTES + 2 * request.head_bytes + body_bytes;

            usage.body_bytes += body_bytes;
            usage.total_bytes += allocation.size;
            usage.allocations.push(allocation);
        }
        usage
    }

    /// Whether bodies take so much that the windows of HTTP/2 should shrink.
    pub(super) fn is_short_of(&self, budget_bytes: usize) -> bool {
        self.body_bytes > budget_bytes / 4
    }

    pub(super) fn time_to_fill(&self, budget_bytes: usize) -> Duration {
        let milliseconds = budget_bytes.saturating_sub(self.total_bytes) / GROWTH_BYTES_PER_MS;
        Duration::from_millis(milliseconds as u64).clamp(MIN_INTERVAL, MAX_INTERVAL)
    }

    /// Ends the largest requests of the largest users, until the rest fits.
    pub(super) fn enforce(mut self, budget_bytes: usize, incidents: &OverloadIncidents) {
        let in_mib = |bytes: usize| format!("{} MiB", bytes.div_ceil(1 << 20));
        if self.total_bytes <= budget_bytes {
            if self.is_short_of(budget_bytes) {
                let rank =
                    || EvictionRanking::new(self.allocations.into_iter(), now_ms()).describe_largest_clients(in_mib);
                incidents.note(OverloadLimit::Windows { budget_bytes }, rank);
            }
            return;
        }

        let mut ranking = EvictionRanking::new(self.allocations.into_iter(), now_ms());
        incidents.note(OverloadLimit::Memory { budget_bytes }, || ranking.describe_largest_clients(in_mib));

        while self.total_bytes > budget_bytes
            && let Some(freed_bytes) = ranking.evict_above(0)
        {
            self.total_bytes -= freed_bytes;
        }
    }
}
