//! The sending half of a pair's lanes: it notices busy lanes, and asks for their sessions.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::num::NonZeroU8;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::budget::{SessionBudget, SessionPermit};
use super::label::{FlowHash, LaneLabel};
use super::message::{LaneMessage, OwnPortCheck};
use crate::source_port::PortProof;
use crate::wireguard::order::SendOrder;
use crate::wireguard::{InitiationBytes, LaneSession, ResponseBytes};

/// Lanes are busy when they put this many packets into the main session within [`BUSY_WITHIN`]. Carrying these costs several
/// times as much as a handshake.
const BUSY_PACKETS: usize = 512;
const BUSY_WITHIN: Duration = Duration::from_secs(1);
/// The shortest pause before a lane that is still busy repeats its initiation.
const REPEAT_AFTER: Duration = Duration::from_millis(500);
/// Sessions are given up ten seconds before the receiver drops them, for the packets that are under way.
const LIFETIME: Duration = Duration::from_secs(170);

/// A worker checks its own port once it has sent this many packets, about 6,000 a second. Fewer do not load the peer's receive queue, and
/// every change of the port can reorder a flow once.
const OWN_PORT_PACKETS: u32 = 4096;

/// A worker's own port. It is aligned so that two workers do not share a cache line.
#[derive(Default)]
#[repr(align(64))]
struct WorkerPort(Mutex<PortProof<u8>>);

/// The port from which a worker sends now, and the check that it has to send first.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct PortChoice {
    pub(crate) is_own: bool,
    pub(crate) check: Option<OwnPortCheck>,
}

/// A lane's own session. It is aligned so that two workers do not share a cache line.
#[repr(align(64))]
pub(crate) struct SendingSession {
    pub(crate) session: LaneSession,
    pub(crate) label: LaneLabel,
    /// Any worker may read a flow that gets no replies, so several can seal here.
    pub(crate) order: SendOrder,
    _permit: SessionPermit,
}

/// The sessions of all lanes towards one peer. A worker keeps them for one batch, and needs no lock to choose one.
pub(crate) struct SendingSessions {
    by_lane: Box<[OnceLock<Mutex<SendingSession>>]>,
    expires_at: Instant,
    ports: Arc<[WorkerPort]>,
}

impl SendingSessions {
    /// The session of a flow's lane, if that has one.
    #[inline]
    pub(crate) fn get(&self, flow: FlowHash) -> Option<&Mutex<SendingSession>> {
        self.by_lane[usize::from(flow.lane(self.by_lane.len() as u8))].get()
    }

    /// Counts a worker's packets, and chooses their port. `to` is the peer's address, unless they go by a relay.
    #[inline]
    pub(crate) fn choose_port(&self, worker: u8, to: Option<SocketAddr>, count: u32, now: Instant) -> PortChoice {
        // The first worker keeps the listening port.
        let Some(port) = self.ports.get(usize::from(worker)).filter(|_| worker > 0) else {
            return PortChoice::default();
        };
        let mut proof = port.0.lock();

        let check = proof.handle_packets(to, count, OWN_PORT_PACKETS, now).then(|| {
            let number = proof.last_check().map_or(0, |last| last.wrapping_add(1));
            proof.handle_check_sent(number, now);
            OwnPortCheck { worker, number }
        });
        PortChoice { is_own: proof.is_proven(now), check }
    }

    pub(crate) fn count(&self) -> usize {
        self.by_lane.iter().filter_map(OnceLock::get).count()
    }
}

/// A session whose initiation has not been answered.
struct PendingSession {
    session: LaneSession,
    handshake: InitiationBytes,
    sent_at: Instant,
    permit: SessionPermit,
}

/// The recent packets in the main session.
struct RecentUsage {
    since: Instant,
    packets: usize,
    /// One bit for each lane that had any.
    lanes: u64,
}

impl RecentUsage {
    fn new(now: Instant) -> Self {
        Self { since: now, packets: 0, lanes: 0 }
    }
}

/// Whether the handshake thread has work.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LaneDemand {
    Light,
    /// A lane wants a session.
    Busy,
}

pub(crate) struct LaneSender {
    lanes: u8,
    usage: RecentUsage,
    /// One bit for each lane that wants a session.
    busy_lanes: u64,
    attempts: BTreeMap<u8, PendingSession>,
    sessions: Option<Arc<SendingSessions>>,
    /// One for each worker here. They outlast the sessions.
    ports: Arc<[WorkerPort]>,
}

impl LaneSender {
    /// Makes at least one lane for each worker here, and equally many for each worker of the peer.
    pub(super) fn new(own_workers: u8, peer_workers: u8, now: Instant) -> Self {
        Self {
            lanes: own_workers.next_multiple_of(peer_workers),
            usage: RecentUsage::new(now),
            busy_lanes: 0,
            attempts: BTreeMap::new(),
            sessions: None,
            ports: (0..own_workers).map(|_| WorkerPort::default()).collect(),
        }
    }

    /// The lane of a flow; `None` if both ends have only one worker.
    #[inline]
    pub(crate) fn lane(&self, flow: FlowHash) -> Option<u8> {
        (self.lanes > 1).then(|| flow.lane(self.lanes))
    }

    /// The sessions that may seal now.
    #[inline]
    pub(crate) fn sessions(&self, now: Instant) -> Option<&Arc<SendingSessions>> {
        self.sessions.as_ref().filter(|sessions| now < sessions.expires_at)
    }

    /// Counts a lane's packets in the main session.
    #[inline]
    pub(crate) fn handle_packets(&mut self, lane: u8, packets: usize, now: Instant) -> LaneDemand {
        if now > self.usage.since + BUSY_WITHIN {
            self.usage = RecentUsage::new(now);
        }
        self.usage.packets += packets;
        self.usage.lanes |= 1 << lane;
        if self.usage.packets < BUSY_PACKETS {
            return LaneDemand::Light;
        }

        self.busy_lanes |= self.usage.lanes;
        self.usage = RecentUsage::new(now);
        LaneDemand::Busy
    }

    /// The number of workers that send from a port of their own.
    pub(crate) fn own_ports(&self, now: Instant) -> usize {
        self.ports.iter().filter(|port| port.0.lock().is_proven(now)).count()
    }

    pub(super) fn handle_heard(&self, check: OwnPortCheck) {
        if let Some(port) = self.ports.get(usize::from(check.worker)) {
            port.0.lock().handle_heard(check.number);
        }
    }

    pub(super) fn drop_sessions(&mut self) {
        self.sessions = None;
        self.attempts.clear();
    }

    pub(super) fn handle_response(&mut self, lane: u8, number: NonZeroU8, handshake: &ResponseBytes) {
        // The response to an earlier attempt does not fit, and leaves this one as it is.
        if self.attempts.get_mut(&lane).is_some_and(|attempt| attempt.session.complete(handshake))
            && let Some(PendingSession { session, permit, .. }) = self.attempts.remove(&lane)
            && let Some(sessions) = &self.sessions
        {
            let label = LaneLabel { lane: Some(lane), session: Some(number), is_from_own_port: false };
            let session = SendingSession { session, label, order: SendOrder::default(), _permit: permit };
            sessions.by_lane[usize::from(lane)].get_or_init(|| Mutex::new(session));
        }
    }

    pub(super) fn poll_transmit(
        &mut self,
        budget: &SessionBudget,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<LaneMessage> {
        if self.sessions(now).is_none() {
            self.drop_sessions();
        }

        while self.busy_lanes != 0 {
            let lane = self.busy_lanes.trailing_zeros() as u8;
            self.busy_lanes &= !(1 << lane);
            if let Some(handshake) = self.initiate(lane, budget, new_session, now) {
                return Some(LaneMessage::Initiation { lane, handshake });
            }
        }
        None
    }

    /// The initiation to send for a busy lane. A repeat has the same bytes, so that a slow response still fits.
    fn initiate(
        &mut self,
        lane: u8,
        budget: &SessionBudget,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<InitiationBytes> {
        let sessions = self.sessions.get_or_insert_with(|| {
            let by_lane = (0..self.lanes).map(|_| OnceLock::new()).collect();
            Arc::new(SendingSessions { by_lane, expires_at: now + LIFETIME, ports: Arc::clone(&self.ports) })
        });
        if sessions.by_lane[usize::from(lane)].get().is_some() {
            return None;
        }

        if let Some(attempt) = self.attempts.get_mut(&lane) {
            if now < attempt.sent_at + REPEAT_AFTER {
                return None;
            }
            attempt.sent_at = now;
            return Some(attempt.handshake);
        }

        let permit = budget.take()?;
        let mut session = new_session();
        let handshake = session.initiate()?;
        self.attempts.insert(lane, PendingSession { session, handshake, sent_at: now, permit });
        Some(handshake)
    }
}
