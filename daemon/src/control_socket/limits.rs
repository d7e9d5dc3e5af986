//! Limits concurrent connections, in total and per user. Read-only users must leave slots for those who may make
//! changes, since without a slot no container can be attached and nothing can be repaired. For the same reason, only a part
//! of the connections may wait to change definitions.

use std::time::Duration;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;

use super::access::AccessLevel;
use crate::net::quota::{ClientQuota, QuotaExceeded, QuotaPermit};

/// Concurrent connections, apart from those of the proxies. A script's 200 commands leave room for the plugins.
pub(super) const MAX_CONNECTIONS: usize = 256;
/// Concurrent connections of all read-only users together.
const MAX_READ_ONLY_CONNECTIONS: usize = 48;
/// Concurrent connections of one read-only user.
const MAX_PER_READ_ONLY_USER: usize = 24;
/// Concurrent connections of each proxy. It has two or three, and so has each process that it has replaced and that still finishes requests.
const MAX_PER_PROXY: usize = 12;
/// Concurrent changes of definitions, whether they run or wait.
const MAX_WRITERS: usize = 64;
/// The changes that run. They still take turns with those of other hosts, and must be so few that all meet their deadline.
const MAX_RUNNING_WRITERS: usize = 8;
/// The longest that another change waits to become one of them.
const WRITER_WAIT: Duration = Duration::from_secs(20);
/// Concurrent requests above 1 MiB, from read-only users and again from the others. Each user has one at a time.
const MAX_LARGE_REQUESTS: usize = 2;

/// The quotas of connections, by user id.
#[derive(Debug)]
pub(super) struct ConnectionLimits {
    all: ClientQuota<u32>,
    read_only: ClientQuota<u32>,
    proxy: ClientQuota<u32>,
    writers: ClientQuota<u32>,
    running_writers: Semaphore,
    large_requests: ClientQuota<u32>,
    large_read_only_requests: ClientQuota<u32>,
}

/// The permission to run one change of definitions.
pub(super) struct WriterPermit<'a> {
    _slot: QuotaPermit<u32>,
    _running: SemaphorePermit<'a>,
}

/// A connection's slot in each quota that applies to its user.
type ConnectionSlot = (QuotaPermit<u32>, Option<QuotaPermit<u32>>);

impl ConnectionLimits {
    pub(super) fn new() -> Self {
        Self {
            all: ClientQuota::new(MAX_CONNECTIONS, MAX_CONNECTIONS),
            read_only: ClientQuota::new(MAX_READ_ONLY_CONNECTIONS, MAX_PER_READ_ONLY_USER),
            proxy: ClientQuota::new(2 * MAX_PER_PROXY, MAX_PER_PROXY),
            writers: ClientQuota::new(MAX_WRITERS, MAX_WRITERS),
            running_writers: Semaphore::new(MAX_RUNNING_WRITERS),
            large_requests: ClientQuota::new(MAX_LARGE_REQUESTS, 1),
            large_read_only_requests: ClientQuota::new(MAX_LARGE_REQUESTS, 1),
        }
    }

    /// Takes a slot for a user, or returns the refusal to send.
    pub(super) fn take(&self, uid: u32, right: AccessLevel) -> Result<ConnectionSlot, ApiError> {
        if matches!(right, AccessLevel::Proxy | AccessLevel::Mesh) {
            let slot = self.proxy.take(uid).ok_or_else(|| busy(MAX_PER_PROXY, "that is the limit for the proxy"))?;
            return Ok((slot, None));
        }

        let slot = self.all.take(uid).ok_or_else(|| busy(MAX_CONNECTIONS, "that is the limit for the daemon"))?;
        match (right < AccessLevel::Change).then(|| self.read_only.take_units(uid, 1)).transpose() {
            Ok(read_only) => Ok((slot, read_only)),
            Err(QuotaExceeded::Total) => {
                Err(busy(MAX_READ_ONLY_CONNECTIONS, "that is the limit for all read-only users together"))
            }
            Err(QuotaExceeded::PerClient) => {
                Err(busy(MAX_PER_READ_ONLY_USER, "that is the limit for one read-only user"))
            }
        }
    }

    /// Waits until a change of definitions may run, or returns the refusal to send.
    pub(super) async fn admit_writer(&self, uid: u32) -> Result<WriterPermit<'_>, ApiError> {
        let slot = self.writers.take(uid).ok_or_else(too_many_writers)?;
        match timeout(WRITER_WAIT, self.running_writers.acquire()).await {
            Ok(Ok(running)) => Ok(WriterPermit { _slot: slot, _running: running }),
            _ => Err(too_many_writers()),
        }
    }

    /// Takes a slot for a request above 1 MiB, or returns the refusal to send.
    pub(super) fn admit_large_request(&self, uid: u32, right: AccessLevel) -> Result<QuotaPermit<u32>, ApiError> {
        let quota = if right == AccessLevel::Change { &self.large_requests } else { &self.large_read_only_requests };
        quota.take(uid).ok_or_else(|| {
            ApiError::new(Code::Busy, "the request was not read", "another large request is running", "try again")
        })
    }
}

pub(super) fn too_many_writers() -> ApiError {
    ApiError::new(Code::Busy, "nothing was changed", "too many other changes are waiting", "try again")
}

fn busy(count: usize, why: &str) -> ApiError {
    ApiError::new(Code::Busy, format!("{count} connections are open"), why, "close other watchers and try again")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_may_only_look_keeps_nobody_out() {
        let limits = ConnectionLimits::new();
        let fill =
            |uid, right| -> Vec<ConnectionSlot> { std::iter::from_fn(|| limits.take(uid, right).ok()).collect() };
        let held: Vec<Vec<ConnectionSlot>> = (1000..1010).map(|uid| fill(uid, AccessLevel::Read)).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [24, 24, 0, 0, 0, 0, 0, 0, 0, 0]);
        let root = fill(0, AccessLevel::Change);
        assert_eq!(root.len(), MAX_CONNECTIONS - MAX_READ_ONLY_CONNECTIONS);
        assert_eq!(fill(900, AccessLevel::Proxy).len(), MAX_PER_PROXY);
        assert_eq!(limits.take(0, AccessLevel::Change).expect_err("full").code, "BUSY");
        drop((held, root));
        assert!(limits.all.is_unused() && limits.read_only.is_unused());
        assert_eq!(fill(0, AccessLevel::Change).len(), MAX_CONNECTIONS);
    }

    #[tokio::test]
    async fn few_writers_run_more_wait_and_the_rest_are_refused() {
        let limits = ConnectionLimits::new();
        let mut running = Vec::new();
        let mut waiting = Vec::new();
        for _ in 0..MAX_WRITERS {
            let mut admission = Box::pin(limits.admit_writer(0));
            match timeout(Duration::ZERO, &mut admission).await {
                Ok(permit) => running.push(permit.expect("admitted")),
                Err(_) => waiting.push(admission),
            }
        }
        assert_eq!(running.len(), MAX_RUNNING_WRITERS);
        assert!(matches!(timeout(Duration::ZERO, limits.admit_writer(0)).await, Ok(Err(_))));

        running.clear();
        for admission in waiting {
            assert!(admission.await.is_ok());
        }
        assert!(limits.writers.is_unused());
    }

    #[test]
    fn large_requests_of_read_only_users_are_bounded_and_keep_no_administrator_out() {
        let limits = ConnectionLimits::new();
        let held = [1000, 1000, 1001, 1002].map(|uid| limits.admit_large_request(uid, AccessLevel::Read));

        assert_eq!(held.each_ref().map(Result::is_ok), [true, false, true, false]);
        assert!(limits.admit_large_request(0, AccessLevel::Change).is_ok());
    }
}
