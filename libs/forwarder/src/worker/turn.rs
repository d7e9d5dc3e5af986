//! The context of one batch: the snapshot, the time, and the lock of the peer that was used last.

use std::time::Instant;

use overlay_wire::PeerIndex;
use parking_lot::MutexGuard;

use crate::peers::{LockWaits, PeerState};
use crate::snapshot::{PathPeer, Sending, Snapshot};

/// The context in which a batch of packets is handled.
///
/// Each stage of a worker's turn makes its own and drops it at the end, so a peer's lock never outlives the stage. A thread has
/// at most one peer locked: call [`Self::unlock_peer`] before making a second `Turn`.
pub(super) struct Turn<'s> {
    pub snapshot: &'s Snapshot,
    pub now: Instant,
    /// Whether packets may be sealed with AES. The daemon's own may not: WireGuard renews only sessions that carry data.
    pub may_use_aes: bool,
    locked: Option<LockedPeer<'s>>,
}

/// A peer that stays locked while consecutive packets go to it or come from it.
pub(super) struct LockedPeer<'s> {
    pub index: PeerIndex,
    pub path: &'s PathPeer,
    pub state: MutexGuard<'s, PeerState>,
    /// Whether its tunnel has a session.
    pub usable: bool,
    /// The path's setting, which probes override.
    pub sending: Sending,
}

impl<'s> Turn<'s> {
    #[inline]
    pub(super) fn new(snapshot: &'s Snapshot, now: Instant) -> Self {
        Self { snapshot, now, may_use_aes: true, locked: None }
    }

    /// Locks a peer unless it is locked already, and unlocks any other. Time spent waiting for another thread is added to `waits`.
    /// Returns `None` if the snapshot has no such peer.
    #[inline]
    pub(super) fn lock_peer(&mut self, index: PeerIndex, waits: &LockWaits) -> Option<&mut LockedPeer<'s>> {
        if self.locked.as_ref().is_none_or(|locked| locked.index != index) {
            self.unlock_peer();
            let path = self.snapshot.peer(index)?;
            let state = path.peer.lock(waits);
            let usable = state.tunnel.as_ref().is_some_and(|tunnel| tunnel.has_session());
            self.locked = Some(LockedPeer { index, path, state, usable, sending: path.sending });
        }
        self.locked.as_mut()
    }

    /// Unlocks the peer that was used last, if any.
    #[inline]
    pub(super) fn unlock_peer(&mut self) {
        self.locked = None;
    }
}
