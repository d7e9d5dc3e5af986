//! The context of one batch: the snapshot, the time, and the lock of the peer that was used last.

use std::sync::Arc;
use std::time::Instant;

use overlay_wire::PeerIndex;
use parking_lot::{Mutex, MutexGuard};

use crate::peers::{LockWaits, PeerState, SendPath};
use crate::snapshot::{PathPeer, SendMode, Snapshot};
use crate::wireguard::lanes::{FlowHash, SendingSession, SendingSessions};

/// The context in which a batch of packets is handled.
///
/// Each stage of a worker's iteration makes its own and drops it at the end, so a peer's lock never outlives the stage. A thread has
/// at most one peer locked: call [`Self::unlock_peer`] before making a second `BatchContext`.
pub(super) struct BatchContext<'s> {
    pub snapshot: &'s Snapshot,
    pub now: Instant,
    /// The daemon's own packets may not, because WireGuard renews only sessions that carry data.
    pub may_leave_main_session: bool,
    /// The lanes that were used last. Further packets for them do not lock their peer.
    pub lanes: Option<LaneRoute>,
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
    pub sending: SendMode,
}

/// How a peer's WireGuard datagrams leave.
pub(super) struct SendPlan {
    pub path: SendPath,
    pub is_direct: bool,
    pub sending: SendMode,
}

/// Everything that sealing in lanes needs from under the peer's lock.
pub(super) struct LaneRoute {
    peer: PeerIndex,
    pub sessions: Arc<SendingSessions>,
    pub send_plan: SendPlan,
}

impl LockedPeer<'_> {
    /// `None` without a main session or an address.
    #[inline]
    pub(super) fn send_plan(&self) -> Option<SendPlan> {
        if !self.usable {
            return None;
        }
        Some(SendPlan { path: self.state.send_path()?, is_direct: self.state.bypass.is_none(), sending: self.sending })
    }

    /// `None` unless the flow's lane has a session of its own.
    #[inline]
    pub(super) fn lane_route(&self, flow: FlowHash, now: Instant) -> Option<LaneRoute> {
        let sessions = self.state.tunnel.as_ref()?.lanes.sender.as_ref()?.sessions(now)?;
        sessions.get(flow)?;
        Some(LaneRoute { peer: self.index, send_plan: self.send_plan()?, sessions: Arc::clone(sessions) })
    }
}

impl<'s> BatchContext<'s> {
    #[inline]
    pub(super) fn new(snapshot: &'s Snapshot, now: Instant) -> Self {
        Self { snapshot, now, may_leave_main_session: true, lanes: None, locked: None }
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

    /// The session of a flow's lane, if it is among [`Self::lanes`].
    #[inline]
    pub(super) fn lane_session(&self, peer: PeerIndex, flow: FlowHash) -> Option<(&LaneRoute, &Mutex<SendingSession>)> {
        let route = self.lanes.as_ref().filter(|route| route.peer == peer)?;
        Some((route, route.sessions.get(flow)?))
    }

    /// Unlocks the peer that was used last, if any.
    #[inline]
    pub(super) fn unlock_peer(&mut self) {
        if let Some(locked) = self.locked.take() {
            PeerState::unlock(locked.state, self.now);
        }
    }
}

impl Drop for BatchContext<'_> {
    #[inline]
    fn drop(&mut self) {
        self.unlock_peer();
    }
}
