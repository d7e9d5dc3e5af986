//! Limits concurrent connections, in total and per user. Read-only users must leave slots for those who may make
//! changes, since without a slot no container can be attached and nothing can be repaired.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use parking_lot::Mutex;

use super::access::Right;

/// Concurrent connections. Further callers get an error.
const ALL: usize = 64;
/// Concurrent connections of all read-only users together.
const READ_ONLY: usize = 48;
/// Concurrent connections of one read-only user.
const OF_ONE: usize = 24;

#[derive(Debug, Clone, Default)]
pub(super) struct ConnectionLimits(Arc<Mutex<Taken>>);

#[derive(Debug, Default)]
struct Taken {
    all: usize,
    /// Users who may only look.
    read_only: BTreeMap<u32, usize>,
}

/// One slot; free again on drop.
#[derive(Debug)]
pub(super) struct ConnectionSlot {
    limits: ConnectionLimits,
    /// The user, where they may only look.
    read_only: Option<u32>,
}

impl ConnectionLimits {
    /// Takes a slot for a user.
    ///
    /// # Errors
    /// The refusal to send when no slot is free.
    pub(super) fn take(&self, uid: u32, right: Right) -> Result<ConnectionSlot, ApiError> {
        let mut taken = self.0.lock();
        let read_only = (right < Right::Change).then_some(uid);
        if taken.all >= ALL {
            return Err(busy(ALL, "that is as many as the daemon allows"));
        }
        if let Some(uid) = read_only {
            if taken.read_only.values().sum::<usize>() >= READ_ONLY {
                return Err(busy(READ_ONLY, "that is as many as users who may only look have together"));
            }
            let own = taken.read_only.entry(uid).or_default();
            if *own >= OF_ONE {
                return Err(busy(OF_ONE, "that is as many as one user who may only look has"));
            }
            *own += 1;
        }
        taken.all += 1;
        Ok(ConnectionSlot { limits: self.clone(), read_only })
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        let mut taken = self.limits.0.lock();
        taken.all -= 1;
        if let Some(uid) = self.read_only
            && let Some(own) = taken.read_only.get_mut(&uid)
        {
            *own -= 1;
            if *own == 0 {
                taken.read_only.remove(&uid);
            }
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
        let limits = ConnectionLimits::default();
        let fill =
            |uid, right| -> Vec<ConnectionSlot> { std::iter::from_fn(|| limits.take(uid, right).ok()).collect() };
        let held: Vec<Vec<ConnectionSlot>> = (1000..1010).map(|uid| fill(uid, Right::Read)).collect();
        assert_eq!(held.iter().map(Vec::len).collect::<Vec<_>>(), [24, 24, 0, 0, 0, 0, 0, 0, 0, 0]);
        let root = fill(0, Right::Change);
        assert_eq!(root.len(), 16);
        assert_eq!(limits.take(0, Right::Change).expect_err("full").code, "BUSY");
        drop((held, root));
        assert!(limits.0.lock().all == 0 && limits.0.lock().read_only.is_empty());
        assert_eq!(fill(0, Right::Change).len(), ALL);
    }
}
