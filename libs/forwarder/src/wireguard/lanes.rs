//! Spreads the WireGuard traffic with one member over the workers of both ends (ADR 39).
//!
//! Each flow belongs to a *lane*. Its datagrams name that lane, and the receiver's kernel picks the worker by it. All lanes start in the
//! pair's main session. A busy lane gets a session of its own, so that its worker seals and opens without the peer's lock. The workers
//! stay the same when a lane changes its session, so that never reorders a flow.
//!
//! A lane's session carries one direction. Its handshake travels inside the main session, and it is never renewed: the sender drops
//! it with the next main handshake, and makes another if the lane is still busy.
//!
//! A very busy worker sends its lanes' sessions from a port of its own, while the peer confirms that this gets through.

mod budget;
mod gaps;
mod label;
mod message;
mod receiver;
mod sender;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_wire::lanes::MAX_LANES;

use super::LaneSession;
use budget::SessionBudget;
pub(crate) use gaps::CounterGaps;
pub(crate) use label::{FlowHash, LANE_AT, LaneLabel, OWN_PORT};
pub(crate) use message::{LaneMessage, MESSAGE_BYTES, OwnPortCheck};
use receiver::LaneReceiver;
pub(crate) use receiver::ReceivingSession;
use sender::LaneSender;
pub(crate) use sender::{LaneDemand, PortChoice, SendingSession, SendingSessions};

/// A peer gets this many hellos after each handshake, until it answers.
const MAX_HELLOS: u8 = 4;
const HELLO_EVERY: Duration = Duration::from_secs(1);
/// A forged counter can make a worker wait. After one, nobody waits for that peer's datagrams for this long.
const FORGERY_COOLDOWN: Duration = Duration::from_secs(10);
const STOP_EVERY: Duration = Duration::from_millis(200);
/// Messages of one peer that wait for the handshake thread: an initiation and a response for each lane.
const MAX_INBOX: usize = 2 * label::LANES;
/// The lanes that send in a session of their own, over all peers. A session takes 11 KiB. Other lanes stay in the main session.
const MAX_SENDING: usize = 256;
/// A receiver also keeps the sessions that were replaced.
const MAX_RECEIVING: usize = 2 * MAX_SENDING;

/// This host's part in the lanes of all its pairs.
#[derive(Debug)]
pub(crate) struct LocalLanes {
    pub(crate) workers: u8,
    sending: SessionBudget,
    receiving: SessionBudget,
}

impl LocalLanes {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            workers: workers.clamp(1, MAX_LANES.into()) as u8,
            sending: SessionBudget::new(MAX_SENDING),
            receiving: SessionBudget::new(MAX_RECEIVING),
        }
    }
}

/// The lanes of both directions with one member, under its lock.
#[derive(Default)]
pub(crate) struct PeerLanes {
    /// The peer's process that the main session leads to, by the upper 24 bits of its indexes.
    process: Option<u32>,
    /// `None` until that process has told its number of workers.
    pub(crate) sender: Option<LaneSender>,
    pub(crate) receiver: LaneReceiver,
    hellos_left: u8,
    hello_sent_at: Option<Instant>,
    inbox: VecDeque<LaneMessage>,
    /// When a worker last waited for a datagram that then did not open.
    forgery_at: Option<Instant>,
    /// When datagrams of two lanes last arrived joined and caused a [`LaneMessage::Stop`].
    joined_at: Option<Instant>,
    owes_stop: bool,
}

impl PeerLanes {
    /// Returns all lanes to the main session after its handshake. The peer may have lost their sessions.
    pub(super) fn handle_handshake(&mut self) {
        self.hellos_left = MAX_HELLOS;
        self.hello_sent_at = None;
        if let Some(sender) = &mut self.sender {
            sender.drop_sessions();
        }
    }

    /// Notes the process that the main session leads to. After a take-over that is another one.
    #[inline]
    pub(super) fn handle_process(&mut self, process: u32) {
        if self.process.replace(process) != Some(process) {
            self.sender = None;
            self.inbox.clear();
            self.handle_handshake();
        }
    }

    /// Drops all sessions, because the main one has ended.
    pub(super) fn handle_no_session(&mut self) {
        self.receiver.clear();
        self.inbox.clear();
        self.handle_handshake();
    }

    /// Queues a message of one of the peer's processes. The peer repeats those that do not fit.
    pub(super) fn handle_message(&mut self, message: LaneMessage, process: u32) {
        if self.process == Some(process) && self.inbox.len() < MAX_INBOX {
            self.inbox.push_back(message);
        }
    }

    /// Queues the answer to a check that came in a lane's session.
    pub(crate) fn handle_check(&mut self, check: OwnPortCheck) {
        if self.inbox.len() < MAX_INBOX {
            self.inbox.push_back(LaneMessage::Check(check));
        }
    }

    /// Whether a worker should let the others catch up before it moves the main session's window past a gap.
    pub(crate) fn may_wait(&self, now: Instant) -> bool {
        self.sender.is_some() && self.forgery_at.is_none_or(|at| now >= at + FORGERY_COOLDOWN)
    }

    /// Notes that a datagram did not open after such a wait.
    pub(crate) fn handle_forgery(&mut self, now: Instant) {
        self.forgery_at = Some(now);
    }

    /// Notes that datagrams of two lanes arrived joined, and so reached the wrong worker. Returns whether that is the first time.
    pub(crate) fn handle_joined(&mut self, now: Instant) -> bool {
        let is_first = self.joined_at.is_none();
        if self.joined_at.is_none_or(|at| now >= at + STOP_EVERY) {
            self.joined_at = Some(now);
            self.owes_stop = true;
        }
        is_first
    }

    /// Whether [`Self::poll_transmit`] should be called before the next tick.
    pub(crate) fn is_due(&self) -> bool {
        self.owes_stop || !self.inbox.is_empty()
    }

    /// Whether [`Self::poll_transmit`] would do nothing but send a hello.
    pub(crate) fn is_unused(&self) -> bool {
        self.sender.is_none() && self.receiver.is_empty() && !self.is_due()
    }

    /// Runs the timers and the handshakes, and returns the next message. To be called until `None`.
    pub(super) fn poll_transmit(
        &mut self,
        local: &LocalLanes,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<LaneMessage> {
        self.receiver.handle_timeout(now);
        if std::mem::take(&mut self.owes_stop) {
            return Some(LaneMessage::Stop);
        }

        while let Some(message) = self.inbox.pop_front() {
            if let Some(reply) = self.answer(&message, local, new_session, now) {
                return Some(reply);
            }
        }

        match &mut self.sender {
            Some(sender) => sender.poll_transmit(&local.sending, new_session, now),
            None => self.poll_hello(local, now),
        }
    }

    fn answer(
        &mut self,
        message: &LaneMessage,
        local: &LocalLanes,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<LaneMessage> {
        match message {
            LaneMessage::Hello { workers } | LaneMessage::HelloReply { workers } => {
                self.sender.get_or_insert_with(|| LaneSender::new(local.workers, *workers, now));
                matches!(message, LaneMessage::Hello { .. })
                    .then_some(LaneMessage::HelloReply { workers: local.workers })
            }
            LaneMessage::Initiation { lane, handshake } => {
                self.receiver.handle_initiation(*lane, handshake, &local.receiving, new_session, now)
            }
            LaneMessage::Stop => {
                self.sender = Some(LaneSender::new(1, 1, now));
                None
            }
            LaneMessage::Check(check) => Some(LaneMessage::Heard(*check)),
            LaneMessage::Heard(check) => {
                self.sender.as_ref()?.handle_heard(*check);
                None
            }
            LaneMessage::Response { lane, session, handshake } => {
                self.sender.as_mut()?.handle_response(*lane, *session, handshake);
                None
            }
        }
    }

    fn poll_hello(&mut self, local: &LocalLanes, now: Instant) -> Option<LaneMessage> {
        if self.hellos_left == 0 || self.hello_sent_at.is_some_and(|at| now < at + HELLO_EVERY) {
            return None;
        }

        self.hellos_left -= 1;
        self.hello_sent_at = Some(now);
        Some(LaneMessage::Hello { workers: local.workers })
    }
}

#[cfg(test)]
mod tests;
