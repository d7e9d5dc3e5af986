//! The per-client state of outlier detection, which ejects backends whose connects fail.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};

use overlay_wire::prefix::to_bits;
use parking_lot::Mutex;

/// The connect results of one backend, per client.
#[derive(Debug, Default)]
pub struct ConnectResults {
    /// A bit for each client that got an answer, by the last ten bits of its address.
    answered: [AtomicU64; 16],
    /// Whether `failed` has any client, so that connects need no lock otherwise.
    pub(super) has_failed: AtomicBool,
    /// The end of the latest ejection by a single client. Any answer from the backend clears it.
    pub(super) shown_until: AtomicU64,
    pub(super) failed: Mutex<FailedClients>,
}

#[derive(Debug, Default)]
pub(super) struct FailedClients {
    pub(super) clients: Vec<FailedClient>,
    /// The first client that failed since the last answer, whether another did too, and whether one of them was answered before.
    pub(super) streak: Option<(IpAddr, bool, bool)>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct FailedClient {
    pub(super) address: IpAddr,
    pub(super) failures: u32,
    pub(super) ejections: u32,
    pub(super) until: u64,
}

impl ConnectResults {
    pub(super) fn answered_bit(&self, client: IpAddr) -> (&AtomicU64, u64) {
        let low = (if client.is_ipv4() { to_bits(client) >> 96 } else { to_bits(client) }) as usize;
        (&self.answered[low / 64 % self.answered.len()], 1 << (low % 64))
    }
}
