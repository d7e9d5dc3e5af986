//! The AES keys of both directions with one member, and how they follow its WireGuard sessions.
//!
//! Every handshake is followed by new keys, and no key outlives the session in which it was agreed. The caller passes on only messages
//! that a session has authenticated.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::lanes::{DataHeader, HEADER_BYTES, KeyMessage, TAG_BYTES};
use rand_core::Rng;

use super::keys::{AesParties, OpeningKeys};
use super::receiver::AesReceiver;
use super::sender::{AesSender, CounterReservation, KeyRequest, ReservationRequest};

/// How long an offer waits for the initiator to confirm its session. A successor does so only when it takes the host over.
const CONFIRM_WITHIN: Duration = Duration::from_secs(10);

/// A completed WireGuard handshake.
#[derive(Clone, Copy, Debug)]
pub struct CompletedHandshake {
    /// The peer's index of the session. Its upper 24 bits differ between the peer's processes.
    pub theirs: u32,
    /// This host's index, if the peer began the handshake and has yet to use the session.
    pub unconfirmed: Option<u32>,
}

/// A datagram for the peer.
#[derive(Clone, Copy, Debug)]
pub enum AgreementDatagram {
    /// To be sealed in the WireGuard session.
    Message(KeyMessage),
    /// To be sent as it is.
    Check([u8; HEADER_BYTES + TAG_BYTES]),
}

/// The AES keys with one member.
pub struct KeyAgreement {
    /// `None` unless both ends ask for AES.
    parties: Option<AesParties>,
    unconfirmed: Option<CompletedHandshake>,
    sender: AesSender,
    receiver: AesReceiver,
}

impl KeyAgreement {
    /// An agreement that is turned off. `receiver` is the 24-bit number by which this host finds the peer.
    #[must_use]
    pub fn new(receiver: u32) -> Self {
        Self { parties: None, unconfirmed: None, sender: AesSender::default(), receiver: AesReceiver::new(receiver) }
    }

    /// Turns AES on or off. The peer's keys stay until they expire, because it may not know yet.
    pub fn set_parties(&mut self, parties: Option<AesParties>, now: Instant) {
        if std::mem::replace(&mut self.parties, parties) != parties {
            self.sender = AesSender::default();
            self.sender.offer_at(now);
        }
    }

    /// Whether both ends ask for AES.
    #[must_use]
    pub fn is_requested(&self) -> bool {
        self.parties.is_some()
    }

    /// Starts on new keys. The old ones go on meanwhile, unless the peer is a new process that lacks them.
    pub fn handle_handshake(&mut self, handshake: CompletedHandshake, now: Instant) {
        self.unconfirmed = handshake.unconfirmed.map(|_| handshake);
        self.sender.keep_only_for(handshake.theirs >> 8);
        self.sender.offer_at(if self.unconfirmed.is_some() { now + CONFIRM_WITHIN } else { now });
    }

    /// Notes a WireGuard packet in the session with this index of ours.
    #[inline]
    pub fn handle_packet(&mut self, session: u32, now: impl FnOnce() -> Instant) {
        if let Some(confirmed) = self.unconfirmed.filter(|it| it.unconfirmed == Some(session)) {
            self.handle_handshake(CompletedHandshake { unconfirmed: None, ..confirmed }, now());
        }
    }

    /// Drops all keys, because there is no session.
    pub fn handle_no_session(&mut self, now: Instant) {
        self.receiver.clear();
        self.sender = AesSender::default();
        self.sender.offer_at(now);
    }

    /// Handles a message of the peer. `times` are now and the end of the session.
    pub fn handle_message(&mut self, message: &KeyMessage, times: (Instant, Instant), rng: &mut impl Rng) {
        match (&self.parties, *message) {
            (Some(parties), KeyMessage::Offer { share, lanes }) => {
                self.receiver.handle_offer(parties, (share, lanes), times, rng);
            }
            (Some(parties), _) => self.sender.handle_message(parties, message, times.0, times.1),
            (None, _) => {}
        }
    }

    /// Answers a check that has been opened.
    pub fn handle_check(&mut self, header: &DataHeader) {
        self.receiver.handle_check(header);
    }

    /// Whether [`Self::poll_transmit`] should be called before the next tick.
    #[must_use]
    pub fn is_due(&self, now: Instant) -> bool {
        self.receiver.has_answers() || self.is_requested() && self.sender.is_due(now)
    }

    /// Runs the timers, and returns the next datagram. To be called until `None`, at least every 250 ms.
    pub fn poll_transmit(&mut self, now: Instant, rng: &mut impl Rng) -> Option<AgreementDatagram> {
        if let Some(answer) = self.receiver.poll_transmit(now) {
            return Some(AgreementDatagram::Message(answer));
        }
        Some(match self.sender.poll_transmit(self.parties?.own.lanes, now, rng)? {
            KeyRequest::Offer(offer) => AgreementDatagram::Message(offer),
            KeyRequest::Check(mut run) => {
                let mut datagram = [0; HEADER_BYTES + TAG_BYTES];
                run.seal(&mut datagram);
                AgreementDatagram::Check(datagram)
            }
        })
    }

    /// Takes counters for packets to the peer; `None` if they must go by WireGuard.
    #[inline]
    pub fn reserve(&mut self, load: &ReservationRequest, now: Instant) -> Option<CounterReservation> {
        self.sender.reserve(load, now)
    }

    /// The keys that a data packet's index names.
    #[inline]
    #[must_use]
    pub fn opening_keys(&self, index: u32) -> Option<&Arc<OpeningKeys>> {
        self.receiver.keys(index)
    }

    /// Whether a packet that was [`newest`](super::OpenedAesPacket::newest) still is, and has the peer's newest keys. Only then may it move the
    /// peer's address.
    #[must_use]
    pub fn is_newest(&self, header: &DataHeader) -> bool {
        self.receiver.is_newest(header)
    }

    /// The number of ports from which packets leave; `None` while they go by WireGuard.
    #[must_use]
    pub fn source_ports(&self, now: Instant) -> Option<u8> {
        self.sender.source_ports(now)
    }
}

impl fmt::Debug for KeyAgreement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KeyAgreement").field("is_wanted", &self.is_requested()).finish_non_exhaustive()
    }
}
