//! This host's wall clock, and the evidence for and against it.
//!
//! The *floor* is the latest time at which the clock agreed with the certificates. It is saved, and whatever had expired by then stays
//! expired. A clock that was ahead leaves a floor that is too high, so the floor comes down again once others confirm the clock.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_wire::HostId;

use crate::policy::CLOCK_TOLERANCE;

/// The interval at which a host that doubts its clock asks for the time.
const ASKING_INTERVAL: Duration = Duration::from_secs(2);
/// The time for which a member's answer counts.
const ANSWER_LIFE: Duration = Duration::from_secs(60);

/// All times are in Unix seconds.
#[derive(Debug, Default)]
pub(in crate::gossip) struct WallClock {
    /// The last reading, and when that was.
    reading: Option<(u64, Instant)>,
    floor: u64,
    /// The start of this host's certificate. The time cannot be earlier, whatever all clocks say.
    earliest: u64,
    /// The members' readings.
    answers: BTreeMap<HostId, (u64, Instant)>,
    ask_at: Option<Instant>,
}

impl WallClock {
    pub(super) fn set(&mut self, unix: u64, now: Instant) {
        self.reading = Some((unix, now));
    }

    pub(super) fn last_set(&self) -> Option<u64> {
        self.reading.map(|(unix, _)| unix)
    }

    pub(super) fn unix_now(&self, now: Instant) -> Option<u64> {
        self.reading.map(|reading| advanced(reading, now))
    }

    pub(in crate::gossip) fn floor(&self) -> u64 {
        self.floor
    }

    pub(in crate::gossip) fn raise_floor(&mut self, unix: u64) {
        self.floor = self.floor.max(unix);
    }

    pub(super) fn set_earliest(&mut self, not_before: u64) {
        self.earliest = not_before;
    }

    /// Notes that this host has a new certificate. One that was signed just now shows that its issuer has the same time.
    pub(super) fn handle_renewal(&mut self, not_before: u64, now: Instant) {
        self.earliest = not_before;
        if let Some(unix) = self.unix_now(now)
            && unix.checked_sub(not_before).is_some_and(|age| age <= 2 * CLOCK_TOLERANCE.as_secs())
            && self.is_behind(now)
        {
            self.floor = unix;
        }
    }

    pub(in crate::gossip) fn handle_answer(&mut self, host: HostId, unix: u64, now: Instant) {
        self.answers.retain(|_, (_, at)| now < *at + ANSWER_LIFE);
        self.answers.insert(host, (unix, now));
    }

    /// Whether the clock shows a time that is long past.
    pub(in crate::gossip) fn is_behind(&self, now: Instant) -> bool {
        self.unix_now(now).is_some_and(|unix| unix.saturating_add(CLOCK_TOLERANCE.as_secs()) < self.floor)
    }

    /// Whether most of the members that were asked have the same time.
    pub(in crate::gossip) fn is_confirmed(&self, now: Instant) -> bool {
        let Some(unix) = self.unix_now(now).filter(|unix| *unix >= self.earliest) else { return false };
        let agreeing = self.answers(now).filter(|theirs| theirs.abs_diff(unix) <= CLOCK_TOLERANCE.as_secs());
        2 * agreeing.count() > self.answers(now).count()
    }

    /// Returns the time by which things expire when the clock shows `unix`, or `None` if that cannot be known.
    ///
    /// Members are believed only while this host's clock is wrong, and the latest of their times counts. So none can prolong anything.
    pub(in crate::gossip) fn time_for_expiry(&self, unix: u64, now: Instant) -> Option<u64> {
        let is_possible = |time: &u64| time.saturating_add(CLOCK_TOLERANCE.as_secs()) >= self.earliest;
        let is_wrong = unix.saturating_add(CLOCK_TOLERANCE.as_secs()) < self.floor.max(self.earliest);

        let heard = self.answers(now).filter(|_| is_wrong);
        heard.chain([unix]).filter(is_possible).max().map(|time| time.max(self.floor))
    }

    /// Lowers a floor that the members contradict. Returns whether to ask some of them for the time.
    pub(in crate::gossip) fn tick(&mut self, is_suspect: bool, now: Instant) -> bool {
        if self.is_behind(now) && self.is_confirmed(now) {
            self.floor = self.unix_now(now).unwrap_or(self.floor);
        }

        let is_due = (is_suspect || self.is_behind(now)) && self.ask_at.is_none_or(|at| at <= now);
        if is_due {
            self.ask_at = Some(now + ASKING_INTERVAL);
        }
        is_due
    }

    fn answers(&self, now: Instant) -> impl Iterator<Item = u64> {
        self.answers.values().filter(move |(_, at)| now < *at + ANSWER_LIFE).map(move |answer| advanced(*answer, now))
    }
}

fn advanced((unix, at): (u64, Instant), now: Instant) -> u64 {
    unix.saturating_add(now.saturating_duration_since(at).as_secs())
}
