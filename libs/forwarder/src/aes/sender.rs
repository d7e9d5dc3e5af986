//! The sending half of an agreement: it asks for keys, proves them with a check, and hands out their counters.
//!
//! Keys carry packets only once the receiver has heard a check under them. Until then the previous keys do, or WireGuard. The check
//! is repeated while they are in use, and a lane's own source port is proven in the same way.

use std::net::SocketAddr;
use std::time::{Duration, Instant};

use overlay_wire::lanes::{KeyMessage, SourcePort};
use rand_core::Rng;

use super::keys::{AesParties, CounterRange, KeptShare, KeySchedule, MAX_PACKETS, SealingKey, random_share};
use crate::source_port::PortProof;

/// How long the keys in use outlast an unanswered offer or check.
const ANSWER_WITHIN: Duration = Duration::from_secs(3);
/// The pause before a repeat, within that time and after it.
const REPEAT_AFTER: [Duration; 2] = [Duration::from_millis(150), Duration::from_secs(1)];
/// Keys are given up this long before the receiver drops them, for the packets that are under way.
const MARGIN: Duration = Duration::from_secs(2);
/// The keys in use are checked this often, if they have sealed so many packets since. An idle pair seals one a second.
const RECHECK_EVERY: Duration = Duration::from_secs(1);
const RECHECK_PACKETS: u32 = 4;
/// A lane checks its own port once it has sent this many packets.
const BUSY_PACKETS: u32 = 64;

/// The packets of one reservation.
#[derive(Clone, Copy, Debug)]
pub struct ReservationRequest {
    /// The worker's lane.
    pub lane: u8,
    /// How many there are.
    pub count: u32,
    /// The longest, in bytes.
    pub longest: usize,
    /// The peer's address, if the lane could send there from a port of its own.
    pub direct: Option<SocketAddr>,
}

/// The counters for a [`ReservationRequest`].
#[derive(Debug)]
pub struct CounterReservation {
    /// Those of its packets.
    pub run: CounterRange,
    /// That of a check from the lane's own port, if one is due. It is padded to the MTU, because that port may take another path.
    pub check: Option<CounterRange>,
}

struct SealingKeys {
    index: u32,
    lanes: Vec<SealingKey>,
    made_at: Instant,
    expires_at: Instant,
    /// When the last check was heard, and the packets sealed since.
    heard: (Instant, u32),
}

impl SealingKeys {
    #[inline]
    fn stamp(&self, now: Instant) -> u32 {
        now.saturating_duration_since(self.made_at).as_millis() as u32 + 1
    }
}

/// The step that waits for the receiver's answer.
enum PendingStep {
    Offer {
        share: KeptShare,
        made_at: Instant,
    },
    /// The check of new keys.
    Check(SealingKeys),
    /// The check of the keys in use.
    Recheck,
}

/// A datagram of the sender.
pub(super) enum KeyRequest {
    Offer(KeyMessage),
    Check(CounterRange),
}

#[derive(Default)]
pub(super) struct AesSender {
    current: Option<SealingKeys>,
    awaited: Option<PendingStep>,
    /// Since when the receiver has owed an answer, and when the request is sent next.
    waiting: Option<(Instant, Instant)>,
    /// When to ask for new keys.
    offer_at: Option<Instant>,
    /// Each lane's own port. A check is known by its index and counter.
    ports: Vec<PortProof<(u32, u32)>>,
}

impl AesSender {
    /// Asks for new keys at a time, in place of any that are being agreed.
    pub(super) fn offer_at(&mut self, at: Instant) {
        (self.offer_at, self.awaited) = (Some(at), None);
    }

    /// Gives up keys that another process of the peer holds than the one with this 24-bit index.
    pub(super) fn keep_only_for(&mut self, process: u32) {
        self.current.take_if(|keys| keys.index >> 8 != process);
    }

    fn await_answer(&mut self, awaited: PendingStep, now: Instant) {
        self.awaited = Some(awaited);
        self.waiting = Some((self.waiting.map_or(now, |(since, _)| since), now));
    }

    pub(super) fn handle_message(
        &mut self,
        parties: &AesParties,
        message: &KeyMessage,
        now: Instant,
        ends_at: Instant,
    ) {
        match (*message, self.awaited.take()) {
            // The offer is consumed here, so its share yields keys only once.
            (
                KeyMessage::Accept { offered, share, index, lifetime_s },
                Some(PendingStep::Offer { share: own, made_at }),
            ) if offered == own.0 => {
                let (cluster, lanes) = (&parties.own.cluster, parties.own.lanes);
                let ends = [&parties.own.party, &parties.peer];
                let lanes = KeySchedule { cluster, ends, shares: [&own.0, &share], index, lanes }.into_sealing();
                let dropped_at = ends_at.min(made_at + Duration::from_secs(lifetime_s.into()));
                let expires_at = dropped_at.checked_sub(MARGIN).unwrap_or(now);
                self.ports.resize_with(lanes.len(), PortProof::default);
                self.await_answer(
                    PendingStep::Check(SealingKeys { index, lanes, made_at: now, expires_at, heard: (now, 0) }),
                    now,
                );
            }
            (KeyMessage::Heard { index, lane: 0, .. }, Some(PendingStep::Check(keys))) if keys.index == index => {
                (self.current, self.waiting) = (Some(SealingKeys { heard: (now, 0), ..keys }), None);
            }
            (KeyMessage::Heard { index, lane: 0, .. }, Some(PendingStep::Recheck)) if self.uses(index) => {
                self.current.iter_mut().for_each(|keys| keys.heard = (now, 0));
                self.waiting = None;
            }
            (KeyMessage::Heard { index, lane, counter }, awaited) => {
                self.awaited = awaited;
                if let Some(port) = self.ports.get_mut(usize::from(lane)) {
                    port.handle_heard((index, counter));
                }
            }
            (KeyMessage::Retire { index }, awaited) => {
                self.awaited = awaited.filter(|it| !matches!(it, PendingStep::Check(keys) if keys.index == index));
                self.current.take_if(|keys| keys.index == index);
            }
            (_, awaited) => self.awaited = awaited,
        }
    }

    fn uses(&self, index: u32) -> bool {
        self.current.as_ref().is_some_and(|keys| keys.index == index)
    }

    pub(super) fn is_due(&self, now: Instant) -> bool {
        let repeat_at = self.waiting.filter(|_| self.awaited.is_some()).map(|(_, at)| at);
        self.offer_at.into_iter().chain(repeat_at).any(|at| at <= now)
    }

    pub(super) fn poll_transmit(&mut self, lanes: u8, now: Instant, rng: &mut impl Rng) -> Option<KeyRequest> {
        self.current.take_if(|keys| now >= keys.expires_at);
        self.awaited.take_if(|it| matches!(it, PendingStep::Check(keys) if now >= keys.expires_at));
        let is_worn = |keys: &SealingKeys| keys.lanes.iter().any(|key| key.used > MAX_PACKETS / 2);
        if self.offer_at.take_if(|at| *at <= now).is_some()
            || self.awaited.is_none() && self.current.as_ref().is_some_and(is_worn)
        {
            self.await_answer(PendingStep::Offer { share: KeptShare(random_share(rng)), made_at: now }, now);
        }
        let is_unproven = |keys: &SealingKeys| keys.heard.1 >= RECHECK_PACKETS && now >= keys.heard.0 + RECHECK_EVERY;
        if self.awaited.is_none() && self.current.as_ref().is_some_and(is_unproven) {
            self.await_answer(PendingStep::Recheck, now);
        }
        let (since, repeat_at) = self.waiting?;
        let is_late = now >= since + ANSWER_WITHIN;
        if let Some(keys) = self.current.take_if(|_| is_late)
            && matches!(self.awaited, Some(PendingStep::Recheck))
        {
            self.awaited = Some(PendingStep::Check(keys));
        }
        if now < repeat_at {
            return None;
        }
        self.waiting = Some((since, now + REPEAT_AFTER[usize::from(is_late)]));
        let keys = match (&mut self.awaited, &mut self.current) {
            (Some(PendingStep::Offer { share, .. }), _) => {
                return Some(KeyRequest::Offer(KeyMessage::Offer { share: share.0, lanes }));
            }
            (Some(PendingStep::Check(keys)), _) | (Some(PendingStep::Recheck), Some(keys)) => keys,
            _ => {
                (self.awaited, self.waiting) = (None, None);
                return None;
            }
        };
        let stamp = keys.stamp(now);
        keys.lanes.first_mut()?.reserve(1, 0, SourcePort::Shared, stamp).map(KeyRequest::Check)
    }

    #[inline]
    pub(super) fn reserve(&mut self, load: &ReservationRequest, now: Instant) -> Option<CounterReservation> {
        let keys = self.current.as_mut().filter(|keys| now < keys.expires_at)?;
        let (stamp, lane) = (keys.stamp(now), usize::from(load.lane));
        keys.heard.1 = keys.heard.1.saturating_add(load.count);
        let (key, port) = keys.lanes.get_mut(lane).zip(self.ports.get_mut(lane))?;
        // The first lane keeps the shared port, from which the peer learns this host's address.
        let direct = load.direct.filter(|_| lane > 0);
        let is_due = port.handle_packets(direct, load.count, BUSY_PACKETS, now);
        let check = is_due.then(|| key.reserve(1, u16::MAX.into(), SourcePort::Own, stamp)).flatten();
        if let Some(check) = &check {
            port.handle_check_sent((keys.index, check.header().counter), now);
        }
        let from = if port.is_proven(now) { SourcePort::Own } else { SourcePort::Shared };
        Some(CounterReservation { run: key.reserve(load.count, load.longest, from, stamp)?, check })
    }

    pub(super) fn source_ports(&self, now: Instant) -> Option<u8> {
        self.current.as_ref().filter(|keys| now < keys.expires_at)?;
        Some(1 + self.ports.iter().filter(|port| port.is_proven(now)).count() as u8)
    }
}
