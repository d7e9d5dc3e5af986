//! The receiving half of an agreement: it answers offers and checks, and keeps the keys until their session ends.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::bucket::{Rate, TokenBucket};
use overlay_wire::lanes::{DataHeader, KeyMessage, KeyShare, MAX_LANES};
use rand_core::Rng;

use super::keys::{AesParties, KeptShare, KeySchedule, OpeningKeys, random_share};

/// The sets of keys that are kept. The newest that has carried packets is always among them.
const KEPT: usize = 4;
/// The new keys that a peer may ask for. A worker makes them, under the peer's lock.
const OFFERS: Rate = Rate { per_second: 5, burst: 10 };
/// Answers that wait at most: one for each lane, and as many again. The sender repeats what stays unanswered.
const MAX_ANSWERS: usize = 2 * MAX_LANES as usize;
const RETIRE_EVERY: Duration = Duration::from_secs(1);

struct AcceptedKeys {
    keys: Arc<OpeningKeys>,
    /// The shares, to answer a repeated offer with the same keys.
    shares: [KeptShare; 2],
    expires_at: Instant,
}

pub(super) struct AesReceiver {
    /// The index of the newest keys.
    index: u32,
    accepted: VecDeque<AcceptedKeys>,
    answers: VecDeque<KeyMessage>,
    retired_at: Option<Instant>,
    offers: Option<TokenBucket>,
}

impl AesReceiver {
    /// `receiver` is the 24-bit number by which this host finds the peer.
    pub(super) fn new(receiver: u32) -> Self {
        Self {
            index: receiver << 8,
            accepted: VecDeque::new(),
            answers: VecDeque::new(),
            retired_at: None,
            offers: None,
        }
    }

    pub(super) fn handle_offer(
        &mut self,
        parties: &AesParties,
        (offered, lanes): (KeyShare, u8),
        (now, session_ends): (Instant, Instant),
        rng: &mut impl Rng,
    ) {
        let known = self.accepted.iter().position(|it| it.shares[0].0 == offered);
        if known.is_none() && !self.offers.get_or_insert_with(|| TokenBucket::full(OFFERS, now)).take(OFFERS, 1, now) {
            return;
        }
        let at = known.unwrap_or_else(|| {
            self.index = self.index & !0xff | self.index.wrapping_add(1) & 0xff;
            let (share, ends) = (random_share(rng), [&parties.peer, &parties.own.party]);
            let schedule = KeySchedule {
                cluster: &parties.own.cluster,
                ends,
                shares: [&offered, &share],
                index: self.index,
                lanes,
            };
            let keys = Arc::new(schedule.into_opening());
            if self.accepted.len() == KEPT {
                let in_use = self.accepted.iter().rposition(|it| it.keys.has_carried());
                self.accepted.remove(usize::from(in_use == Some(0)));
            }
            self.accepted.push_back(AcceptedKeys {
                keys,
                shares: [offered, share].map(KeptShare),
                expires_at: session_ends,
            });
            self.accepted.len() - 1
        });
        let AcceptedKeys { keys, shares: [_, share], expires_at } = &self.accepted[at];
        let lifetime_s = expires_at.saturating_duration_since(now).as_secs().try_into().unwrap_or(u16::MAX);
        self.answer(KeyMessage::Accept { offered, share: share.0, index: keys.index, lifetime_s });
    }

    pub(super) fn handle_check(&mut self, &DataHeader { index, lane, counter, .. }: &DataHeader) {
        self.answer(KeyMessage::Heard { index, lane, counter });
    }

    fn answer(&mut self, message: KeyMessage) {
        if self.answers.len() < MAX_ANSWERS {
            self.answers.push_back(message);
        }
    }

    pub(super) fn has_answers(&self) -> bool {
        !self.answers.is_empty()
    }

    #[inline]
    pub(super) fn keys(&self, index: u32) -> Option<&Arc<OpeningKeys>> {
        self.accepted.iter().rev().map(|it| &it.keys).find(|keys| keys.index == index)
    }

    pub(super) fn is_newest(&self, header: &DataHeader) -> bool {
        header.index == self.index && self.keys(header.index).is_some_and(|keys| keys.latest_stamp() == header.stamp)
    }

    pub(super) fn clear(&mut self) {
        self.accepted.clear();
        self.answers.clear();
    }

    pub(super) fn poll_transmit(&mut self, now: Instant) -> Option<KeyMessage> {
        self.accepted.retain(|it| now < it.expires_at);
        self.answers.pop_front().or_else(|| {
            let retired = self.accepted.iter().rev().find(|it| it.keys.is_retired())?;
            self.retired_at.is_none_or(|at| now >= at + RETIRE_EVERY).then(|| {
                self.retired_at = Some(now);
                KeyMessage::Retire { index: retired.keys.index }
            })
        })
    }
}
