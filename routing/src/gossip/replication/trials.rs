//! Ends the trials of all kinds of definition.
//!
//! Each host ends a trial by itself, so nothing depends on the host that began it. The author starts a monotonic timer, and a host that
//! fetches a version on trial asks its supplier how much time is left. So all hosts go back together, and one that arrives late does not
//! try the version at all.
//!
//! The wall clock only fills in: after a restart, and when the supplier cannot tell. Such a timer is an *estimate*, about which the host
//! asks members until one knows. A timer can only become shorter, and one that has run out never runs again.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::definitions::{DefinitionEntry, DefinitionReplica, LAPSED, TrialTimes};
use crate::policy::CLOCK_TOLERANCE;

#[derive(Debug, Default)]
pub(in crate::gossip) struct TrialClock {
    /// The wall clock in Unix milliseconds, and the moment at which it was read.
    wall: Option<(u64, Instant)>,
    /// The trials of the store by id; `None` once they have lapsed.
    timers: BTreeMap<u64, Option<TrialTimer>>,
    /// The deadlines of trials whose versions are not in the store yet.
    announced: BTreeMap<u64, Instant>,
    /// The timer that runs out first.
    next: Option<TrialTimer>,
    /// The generation of the store whose versions have these timers.
    generation: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct TrialTimer {
    deadline: Instant,
    /// The same by the wall clock, which goes on while a machine is suspended.
    end_ms: u64,
    is_estimate: bool,
}

impl TrialTimer {
    fn new(left: Duration, is_estimate: bool, now: Instant, now_ms: u64) -> Self {
        // An author may state any length.
        let left = left.min(Duration::from_millis(u32::MAX.into()));
        Self { deadline: now + left, end_ms: now_ms.saturating_add(left.as_millis() as u64), is_estimate }
    }

    fn is_running(&self, now: Instant, now_ms: u64) -> bool {
        now < self.deadline && now_ms < self.end_ms
    }
}

impl TrialClock {
    pub(in crate::gossip) fn set_wall_clock(&mut self, now_ms: u64, now: Instant) {
        self.wall = Some((now_ms, now));
    }

    /// Notes that this host has just written a version.
    pub(in crate::gossip) fn handle_written(&mut self, entry: &DefinitionEntry, now: Instant) {
        if let Some(trial) = entry.trial_times()
            && let Some(now_ms) = self.wall_clock(now)
        {
            let left = Duration::from_millis(trial.id.saturating_sub(now_ms));
            self.announced.insert(trial.id, TrialTimer::new(left, false, now, now_ms).deadline);
        }
    }

    /// Notes the time left that a member reports for a trial whose versions are arriving.
    pub(super) fn handle_announcement(&mut self, id: u64, left: Duration, now: Instant) {
        self.announced.insert(id, now + left);
    }

    /// Forgets those reports, once no versions are arriving.
    pub(super) fn forget_announcements(&mut self) {
        self.announced.clear();
    }

    /// Corrects an estimate by a member's report. No member can shorten any other timer.
    pub(super) fn correct_estimate(&mut self, id: u64, left: Duration, now: Instant) {
        if let Some(now_ms) = self.wall_clock(now)
            && let Some(Some(timer)) = self.timers.get_mut(&id)
            && timer.is_estimate
        {
            *timer = TrialTimer::new(left.min(timer.deadline.saturating_duration_since(now)), false, now, now_ms);
            self.generation = None;
        }
    }

    /// Returns the trials whose timers are estimates.
    pub(super) fn estimates(&self) -> impl Iterator<Item = u64> {
        self.timers.iter().filter(|(_, timer)| timer.is_some_and(|timer| timer.is_estimate)).map(|(id, _)| *id)
    }

    /// Returns the time that a trial has left, unless that is unknown or an estimate.
    pub(super) fn time_left(&self, id: u64, now: Instant) -> Option<Duration> {
        match self.timers.get(&id)? {
            Some(timer) => (!timer.is_estimate).then(|| timer.deadline.saturating_duration_since(now)),
            None => Some(Duration::ZERO),
        }
    }

    /// Whether a timer has run out, or the store has versions that may need one.
    pub(in crate::gossip) fn is_due(&self, replica: &DefinitionReplica, now: Instant) -> bool {
        let Some(now_ms) = self.wall_clock(now) else { return false };
        self.generation != Some(replica.generation()) || self.next.is_some_and(|next| !next.is_running(now, now_ms))
    }

    /// Starts and ends timers, and gives the store's versions their ends.
    pub(super) fn advance(&mut self, replica: &mut DefinitionReplica, now: Instant) {
        let Some(now_ms) = self.wall_clock(now).filter(|_| self.is_due(replica, now)) else { return };

        let mut timers = BTreeMap::new();
        for (id, trial) in replica.definitions().trials() {
            let timer = self.timers.get(&id).copied().unwrap_or_else(|| Some(self.start(trial, now, now_ms)));
            timers.insert(id, timer.filter(|timer| timer.is_running(now, now_ms)));
        }

        let ends = timers.iter().map(|(id, timer)| (*id, timer.map_or(LAPSED, |timer| timer.end_ms)));
        replica.set_trial_ends(&ends.collect());

        // After a jump of the wall clock, the first by one clock need not be the first by the other.
        let running = timers.values().flatten().copied();
        self.next = running.reduce(|one, other| TrialTimer {
            deadline: one.deadline.min(other.deadline),
            end_ms: one.end_ms.min(other.end_ms),
            ..one
        });
        self.timers = timers;
        self.generation = Some(replica.generation());
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.next.map(|next| next.deadline)
    }

    fn start(&self, trial: TrialTimes, now: Instant, now_ms: u64) -> TrialTimer {
        let by_wall_clock = |end_ms: u64| Duration::from_millis(end_ms.saturating_sub(now_ms));
        let Some(deadline) = self.announced.get(&trial.id).filter(|_| trial.end_ms != LAPSED) else {
            return TrialTimer::new(by_wall_clock(trial.end_ms).min(trial.length), true, now, now_ms);
        };

        // The supplier may lie, so it cannot bring back a trial that is long over by this host's clock.
        let at_most = by_wall_clock(trial.id.saturating_add(CLOCK_TOLERANCE.as_millis() as u64));
        TrialTimer::new(deadline.saturating_duration_since(now).min(trial.length).min(at_most), false, now, now_ms)
    }

    fn wall_clock(&self, now: Instant) -> Option<u64> {
        self.wall.map(|(read_ms, at)| read_ms.saturating_add(now.saturating_duration_since(at).as_millis() as u64))
    }
}
