//! Keeps the latest time at which this host trusted its clock, so that nothing that has expired returns after a boot with an old one.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use overlay_routing::gossip::Gossip;

use crate::membership::MembershipState;
use crate::storage::StateDir;

const FILE: &str = "time-floor";
const MAX_BYTES: u64 = 4096;
/// The most by which the saved time lags, in seconds. Clocks may differ by as much.
const SAVE_INTERVAL_SECS: u64 = 300;

/// The time on disk, in Unix seconds.
#[derive(Default)]
pub(super) struct SavedTimeFloor(u64);

/// Returns the saved time. Without a readable file, this host's certificate still gives an earlier one.
pub(crate) fn load(directory: &StateDir) -> u64 {
    let bytes = directory.read(FILE, MAX_BYTES).ok().flatten().unwrap_or_default();
    String::from_utf8_lossy(&bytes).trim().parse().unwrap_or(0)
}

impl SavedTimeFloor {
    /// Tells the other tasks the time, and saves it in the background if that is due.
    pub(super) fn update(&mut self, gossip: &Gossip, member_state: &MembershipState) {
        let floor = gossip.time_floor();
        member_state.time_floor.store(floor, Relaxed);

        if floor < self.0 || floor >= self.0.saturating_add(SAVE_INTERVAL_SECS) {
            self.0 = floor;
            let directory = Arc::clone(member_state.store.directory());
            tokio::task::spawn_blocking(move || save(&directory, floor));
        }
    }
}

/// A disk that fails is reported by those who save the membership and the definitions.
pub(super) fn save(directory: &StateDir, floor: u64) {
    if let Err(error) = directory.replace(FILE, format!("{floor}\n").as_bytes()) {
        tracing::debug!(cause = %error, "the time was not saved");
    }
}
