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
use budget::Budget;
pub(crate) use gaps::Gaps;
pub(crate) use label::{FlowHash, LANE_AT, Label, OWN_PORT};
pub(crate) use message::{Check, Greeting, MESSAGE_BYTES, Message};
use receiver::Receiver;
pub(crate) use receiver::ReceivingSession;
use sender::Sender;
pub(crate) use sender::{Demand, PortChoice, SendingSession, SendingSessions};

/// A peer gets this many hellos after each handshake, until it answers. Releases before 0.4.0 never do.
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
pub(crate) struct LocalHost {
    pub(crate) workers: u8,
    sending: Budget,
    receiving: Budget,
}

impl LocalHost {
    pub(crate) fn new(workers: usize) -> Self {
        Self {
            workers: workers.clamp(1, MAX_LANES.into()) as u8,
            sending: Budget::new(MAX_SENDING),
            receiving: Budget::new(MAX_RECEIVING),
        }
    }

    fn hello(&self) -> Greeting {
        Greeting { workers: self.workers, answers_checks: true }
    }
}

/// The lanes of both directions with one member, under its lock.
#[derive(Default)]
pub(crate) struct Lanes {
    /// The peer's process that the main session leads to, by the upper 24 bits of its indexes.
    process: Option<u32>,
    /// `None` until that process has shown that it knows lanes.
    pub(crate) sender: Option<Sender>,
    pub(crate) receiver: Receiver,
    hellos_left: u8,
    hello_sent_at: Option<Instant>,
    inbox: VecDeque<Message>,
    /// When a worker last waited for a datagram that then did not open.
    forgery_at: Option<Instant>,
    /// When datagrams of two lanes last arrived joined and caused a [`Message::Stop`].
    joined_at: Option<Instant>,
    owes_stop: bool,
}

impl Lanes {
    /// Returns all lanes to the main session after its handshake. The peer may have lost their sessions.
    pub(super) fn handle_handshake(&mut self) {
        self.hellos_left = MAX_HELLOS;
        self.hello_sent_at = None;
        if let Some(sender) = &mut self.sender {
            sender.drop_sessions();
        }
    }

    /// Notes the process that the main session leads to. After a take-over that is another one, possibly of an older release.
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
    pub(super) fn handle_message(&mut self, message: Message, process: u32) {
        if self.process == Some(process) && self.inbox.len() < MAX_INBOX {
            self.inbox.push_back(message);
        }
    }

    /// Queues the answer to a check that came in a lane's session.
    pub(crate) fn handle_check(&mut self, check: Check) {
        if self.inbox.len() < MAX_INBOX {
            self.inbox.push_back(Message::Check(check));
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
        local: &LocalHost,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<Message> {
        self.receiver.handle_timeout(now);
        if std::mem::take(&mut self.owes_stop) {
            return Some(Message::Stop);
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
        message: &Message,
        local: &LocalHost,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<Message> {
        match message {
            Message::Hello(hello) | Message::HelloReply(hello) => {
                self.sender.get_or_insert_with(|| Sender::new(local.workers, *hello, now));
                matches!(message, Message::Hello(_)).then_some(Message::HelloReply(local.hello()))
            }
            Message::Initiation { lane, handshake } => {
                self.receiver.handle_initiation(*lane, handshake, &local.receiving, new_session, now)
            }
            Message::Stop => {
                self.sender = Some(Sender::new(1, Greeting { workers: 1, answers_checks: false }, now));
                None
            }
            Message::Check(check) => Some(Message::Heard(*check)),
            Message::Heard(check) => {
                self.sender.as_ref()?.handle_heard(*check);
                None
            }
            Message::Response { lane, session, handshake } => {
                self.sender.as_mut()?.handle_response(*lane, *session, handshake);
                None
            }
        }
    }

    fn poll_hello(&mut self, local: &LocalHost, now: Instant) -> Option<Message> {
        if self.hellos_left == 0 || self.hello_sent_at.is_some_and(|at| now < at + HELLO_EVERY) {
            return None;
        }

        self.hellos_left -= 1;
        self.hello_sent_at = Some(now);
        Some(Message::Hello(local.hello()))
    }
}

#[cfg(test)]
mod tests;
