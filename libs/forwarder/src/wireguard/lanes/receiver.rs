//! The receiving half of a pair's lanes: it answers initiations, and keeps their sessions until they expire.

use std::num::NonZeroU8;
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::bucket::{Rate, TokenBucket};
use parking_lot::Mutex;

use super::budget::{SessionBudget, SessionPermit};
use super::label::LANES;
use super::message::LaneMessage;
use crate::wireguard::{InitiationBytes, LaneSession, REJECT_AFTER_TIME};

/// The sessions kept for one lane. Packets may still be under way in those that were replaced.
const KEPT: usize = 4;
/// The new sessions that a peer may ask for. Each costs Diffie-Hellman operations.
const INITIATIONS: Rate = Rate { per_second: 8, burst: LANES as u64 };

/// A lane's own session. Any worker may open with it, because the datagrams from a relay all reach one.
pub(crate) type ReceivingSession = Arc<Mutex<LaneSession>>;

struct AcceptedSession {
    number: NonZeroU8,
    lane: u8,
    session: ReceivingSession,
    /// A repeated initiation gets the same response.
    initiation: InitiationBytes,
    response: LaneMessage,
    expires_at: Instant,
    _permit: SessionPermit,
}

#[derive(Default)]
pub(crate) struct LaneReceiver {
    /// Oldest first.
    accepted: Vec<AcceptedSession>,
    last_number: u8,
    initiations: Option<TokenBucket>,
}

impl LaneReceiver {
    /// The session that a label names.
    #[inline]
    pub(crate) fn session(&self, number: NonZeroU8) -> Option<&ReceivingSession> {
        self.accepted.iter().rev().find(|accepted| accepted.number == number).map(|accepted| &accepted.session)
    }

    /// Returns the response. Without one, the peer's lane stays in the main session.
    pub(super) fn handle_initiation(
        &mut self,
        lane: u8,
        initiation: &InitiationBytes,
        budget: &SessionBudget,
        new_session: &dyn Fn() -> LaneSession,
        now: Instant,
    ) -> Option<LaneMessage> {
        if let Some(accepted) = self.accepted.iter().find(|accepted| accepted.initiation == *initiation) {
            return Some(accepted.response);
        }

        let permit = budget.take()?;
        if !self.initiations.get_or_insert_with(|| TokenBucket::full(INITIATIONS, now)).take(INITIATIONS, 1, now) {
            return None;
        }
        let mut session = new_session();
        let handshake = session.respond(initiation)?;

        self.evict_oldest(lane);
        let number = self.next_number();
        let response = LaneMessage::Response { lane, session: number, handshake };
        self.accepted.push(AcceptedSession {
            number,
            lane,
            session: Arc::new(Mutex::new(session)),
            initiation: *initiation,
            response,
            expires_at: now + REJECT_AFTER_TIME,
            _permit: permit,
        });
        Some(response)
    }

    pub(super) fn handle_timeout(&mut self, now: Instant) {
        self.accepted.retain(|accepted| now < accepted.expires_at);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.accepted.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.accepted.clear();
    }

    fn evict_oldest(&mut self, lane: u8) {
        let newest_first = self.accepted.iter().enumerate().rev();
        if let Some((oldest, _)) = newest_first.filter(|(_, accepted)| accepted.lane == lane).nth(KEPT - 1) {
            self.accepted.remove(oldest);
        }
    }

    fn next_number(&mut self) -> NonZeroU8 {
        const { assert!(KEPT * LANES < u8::MAX as usize, "a number is always free") };
        loop {
            self.last_number = self.last_number.wrapping_add(1);
            if let Some(number) = NonZeroU8::new(self.last_number)
                && self.session(number).is_none()
            {
                return number;
            }
        }
    }
}
