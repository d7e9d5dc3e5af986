//! Limits the memory that clients tie up: a request body until it is answered, and a response until the client has read
//! it. Both come out of one budget, so nobody can exhaust memory by writing or reading slowly.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};

use axum::body::Bytes;
use parking_lot::Mutex;

use crate::net::quota::{ClientQuota, QuotaPermit};

/// A part of the budget, charged to a container's address. The host's users count as one client, `None`.
pub(super) type MemoryShare = QuotaPermit<Option<IpAddr>>;

/// Bodies up to this size are not counted: a connection may use as much for a request head.
pub(super) const SMALL_BYTES: usize = 16 * 1024;
/// The budget for all larger bodies together.
const ALL_BYTES: usize = 128 * 1024 * 1024;

#[derive(Clone, Debug)]
pub(super) struct MemoryBudget {
    quota: ClientQuota<Option<IpAddr>>,
    /// Keyed by buffer address, so that a response shared by several clients counts once.
    answers: Arc<Mutex<HashMap<usize, Weak<MemoryShare>>>>,
}

/// A large response with its share of the budget.
struct ChargedBytes {
    // Dropped before `bytes`, whose address may then be reused.
    _share: Arc<MemoryShare>,
    bytes: Bytes,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Default for MemoryBudget {
    fn default() -> Self {
        Self::new(ALL_BYTES)
    }
}

impl MemoryBudget {
    pub(super) fn new(bytes: usize) -> Self {
        Self { quota: ClientQuota::fair(bytes), answers: Arc::default() }
    }

    /// Reserves memory for a request body. `client` is the sending container, if any.
    pub(super) fn for_body(&self, client: Option<IpAddr>, bytes: usize) -> Option<MemoryShare> {
        self.quota.take_units(client, bytes).ok()
    }

    /// Charges a response to the budget until its last copy is dropped.
    pub(super) fn for_answer(&self, client: Option<IpAddr>, bytes: Bytes) -> Option<Bytes> {
        let mut answers = self.answers.lock();
        answers.retain(|_, share| share.strong_count() > 0);
        let address = bytes.as_ptr().addr();
        let share = match answers.get(&address).and_then(Weak::upgrade) {
            Some(share) => share,
            None => {
                let share = Arc::new(self.quota.take_units(client, bytes.len()).ok()?);
                answers.insert(address, Arc::downgrade(&share));
                share
            }
        };
        Some(Bytes::from_owner(ChargedBytes { _share: share, bytes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_count_once_until_the_last_client_has_them() {
        let (memory, one) = (MemoryBudget::new(1000), Some(IpAddr::from([10, 42, 1, 4])));
        let answer = Bytes::from(vec![7; 300]);
        let sent: Vec<Bytes> = (0..50).filter_map(|_| memory.for_answer(one, answer.clone())).collect();
        assert!(sent.len() == 50 && sent.iter().all(|bytes| *bytes == answer));
        // Another one would leave others less than the client has.
        let other = Bytes::from(vec![8; 300]);
        assert!(memory.for_answer(one, other.clone()).is_none() && memory.for_body(one, 300).is_none());
        assert!(memory.for_answer(None, other.clone()).is_some());
        drop(sent);
        assert!(memory.for_answer(one, other).is_some());
    }

    #[test]
    fn byte_beyond_128_mib_has_no_room() {
        let memory = MemoryBudget::default();
        let take = |(last, bytes): (u8, usize)| memory.for_body(Some([10, 42, 1, last].into()), bytes);
        let held = [(4, (128 << 20) - 1), (5, 1), (6, 1)].map(take);
        assert_eq!(held.each_ref().map(Option::is_some), [true, true, false]);
    }
}
