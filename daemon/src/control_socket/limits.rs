//! Limits concurrent connections, in total and per user. Read-only users must leave slots for those who may make
//! changes, since without a slot no container can be attached and nothing can be repaired.

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

use super::access::Right;
use crate::net::quota::{Exceeded, Quota, Slot};

/// Concurrent connections. Further callers get an error.
const ALL: usize = 64;
/// Concurrent connections of all read-only users together.
const READ_ONLY: usize = 48;
/// Concurrent connections of one read-only user.
const OF_ONE: usize = 24;
/// Concurrent connections of each proxy. It has two or three, and so has each process that it has replaced and that still finishes requests.
const PROXY: usize = 12;

/// The quotas of connections, by user id.
pub(super) struct ConnectionLimits {
    all: Quota<u32>,
    read_only: Quota<u32>,
    proxy: Quota<u32>,
}

/// A connection's slot in each quota that applies to its user.
type ConnectionSlot = (Slot<u32>, Option<Slot<u32>>);

impl ConnectionLimits {
    pub(super) fn new() -> Self {
        Self {
            all: Quota::new(ALL, ALL),
            read_only: Quota::new(READ_ONLY, OF_ONE),
            proxy: Quota::new(2 * PROXY, PROXY),
        }
    }

    /// Takes a slot for a user, or returns the refusal to send.
    pub(super) fn take(&self, uid: u32, right: Right) -> Result<ConnectionSlot, ApiError> {
        let slot = self.all.take(uid).ok_or_else(|| busy(ALL, "that is as many as the daemon allows"))?;
        if matches!(right, Right::Proxy | Right::Mesh) {
            return Ok((
                slot,
                Some(self.proxy.take(uid).ok_or_else(|| busy(PROXY, "that is as many as the proxy may have"))?),
            ));
        }
        match (right < Right::Change).then(|| self.read_only.take_units(uid, 1)).transpose() {
            Ok(read_only) => Ok((slot, read_only)),
            Err(Exceeded::Total) => Err(busy(READ_ONLY, "that is as many as users who may only look have together")),
            Err(Exceeded::PerClient) => Err(busy(OF_ONE, "that is as many as one user who may only look has")),
        }
    }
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
        let held: Vec<Vec<ConnectionSlot>> = (1000..1010).map(|uid| fill(uid, Right::Read)).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [24, 24, 0, 0, 0, 0, 0, 0, 0, 0]);
        let root = fill(0, Right::Change);
        assert_eq!(root.len(), 16);
        assert_eq!(limits.take(0, Right::Change).expect_err("full").code, "BUSY");
        drop((held, root));
        assert!(limits.all.is_unused() && limits.read_only.is_unused());
        assert_eq!(fill(0, Right::Change).len(), ALL);
    }
}
