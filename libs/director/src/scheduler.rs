//! The order of the director's work, and the one table of its deadlines.
//!
//! One small datagram of a member can ask for a rebuild that costs work for every member. Such rebuilds run at once until they have
//! used up a reserve; after that they take at most a fifth of the director's time, and each covers all changes since the last.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A rebuild is charged this many times its duration.
const CHARGE_FACTOR: u32 = 5;
/// The least and the most that one is charged; the most keeps a pause of the machine from delaying changes.
const CHARGE_LIMITS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(500));
/// How much may be charged before rebuilds have to wait.
const BUDGET_RESERVE: Duration = Duration::from_secs(2);
/// How long after the start peers are probed quickly.
const QUICK_PROBES_FOR: Duration = Duration::from_secs(5);
/// How long after a probe its echo is looked for.
const FIRST_CHECK_AFTER: Duration = Duration::from_millis(500);
/// A timed task that is less late than this keeps its rhythm.
const LATENESS_TOLERANCE: Duration = Duration::from_millis(5);

/// The steps of a recomputation. The first stale one runs next, and marks those that depend on what it has changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum DirectorStep {
    /// Publishes the labels of this host's containers.
    Labels,
    /// Publishes their names.
    Names,
    /// Publishes this host's instances.
    Instances,
    /// Applies the defined networks.
    Networks,
    /// Builds the frontends of Kubernetes Services.
    Frontends,
    /// Chooses the Kubernetes gateway, and assembles the catalogue in the ranges that Kubernetes leaves free.
    Catalogue,
    /// Builds the DNS zone, which includes the catalogue.
    Zone,
    /// Builds each pod's ingress and egress policy from the network policies.
    Gates,
    /// Builds peers, owners and the filter, whose rules may name services.
    Routes,
    /// Places edge addresses, which lead to services and peers.
    Edge,
    /// Joins the frontends of services, of Kubernetes and of public addresses.
    ServiceTable,
    /// Joins routes, pod policies and egress rules for the packet path.
    Snapshot,
    /// Joins them for the kernel.
    Plumbing,
    /// Tries the cluster's newest policy against all of the above, and tells members which is active.
    Policy,
}

/// Timed work that needs input or output, and is therefore the driver's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum TimedTask {
    /// Probe the data path to every member.
    Probe,
    /// Probe the members that are late or lost, and ask for path MTUs. It comes half way between two probes, and the driver
    /// schedules it in between while there is something to watch, or cancels it when there is nothing.
    CheckPaths,
    /// Read the wall clock, and scan the underlay's addresses and routes.
    ScanUnderlay,
    /// Save the membership.
    Save,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum TimerKey {
    Step(DirectorStep),
    TimedTask(TimedTask),
}

#[derive(Debug)]
pub(crate) struct StepScheduler {
    started: Instant,
    deadlines: BTreeMap<TimerKey, Instant>,
    /// Stale steps that wait for the budget.
    deferred: BTreeSet<DirectorStep>,
    /// When the reserve will be full again.
    refilled_at: Instant,
    /// Whether this iteration ignores the budget.
    is_urgent: bool,
    /// Whether this iteration has drawn on it.
    has_used_budget: bool,
}

impl StepScheduler {
    pub(crate) fn new(now: Instant) -> Self {
        let deadlines = [TimedTask::Probe, TimedTask::CheckPaths, TimedTask::ScanUnderlay]
            .map(|it| (TimerKey::TimedTask(it), now))
            .into();
        Self {
            started: now,
            deadlines,
            deferred: BTreeSet::new(),
            refilled_at: now,
            is_urgent: true,
            has_used_budget: false,
        }
    }

    /// Marks steps to run at once.
    pub(crate) fn mark(&mut self, steps: &[DirectorStep]) {
        steps.iter().flat_map(|step| with_prerequisite(*step)).for_each(|step| self.mark_at(step, self.started));
    }

    pub(crate) fn mark_if(&mut self, is_stale: bool, step: DirectorStep) {
        self.mark(is_stale.then_some(step).as_slice());
    }

    /// Marks a step to run at a time, if not before. A run clears the deadline.
    pub(crate) fn mark_at(&mut self, step: DirectorStep, at: Instant) {
        self.set(TimerKey::Step(step), at);
    }

    /// Marks a step to run as soon as the budget allows.
    pub(crate) fn defer(&mut self, step: DirectorStep) {
        self.deferred.extend(with_prerequisite(step));
    }

    pub(crate) fn is_deferred(&self, step: DirectorStep) -> bool {
        self.deferred.contains(&step)
    }

    /// Lets deferred steps run in this iteration, whatever the budget says.
    pub(crate) fn ignore_budget(&mut self) {
        self.is_urgent = true;
    }

    pub(crate) fn schedule(&mut self, task: TimedTask, at: Instant) {
        self.set(TimerKey::TimedTask(task), at);
    }

    pub(crate) fn cancel(&mut self, task: TimedTask) {
        self.deadlines.remove(&TimerKey::TimedTask(task));
    }

    pub(crate) fn poll_step(&mut self, now: Instant) -> Option<DirectorStep> {
        let due = self.due(now).find_map(|timer| if let TimerKey::Step(step) = timer { Some(step) } else { None });
        let deferred = self.deferred.first().copied().filter(|_| self.is_urgent || self.budget_at() <= now);
        let step = due.into_iter().chain(deferred).min()?;
        self.deadlines.remove(&TimerKey::Step(step));
        self.has_used_budget |= self.deferred.remove(&step) && !self.is_urgent;
        Some(step)
    }

    pub(crate) fn poll_task(&mut self, now: Instant) -> Option<TimedTask> {
        let task =
            self.due(now).find_map(|timer| if let TimerKey::TimedTask(task) = timer { Some(task) } else { None })?;
        let due = self
            .deadlines
            .remove(&TimerKey::TimedTask(task))
            .filter(|due| now < *due + LATENESS_TOLERANCE)
            .unwrap_or(now);
        let period_ms = match task {
            TimedTask::Probe if now < self.started + QUICK_PROBES_FOR => 100,
            TimedTask::Probe => 1_000,
            TimedTask::ScanUnderlay => 10_000,
            TimedTask::CheckPaths | TimedTask::Save => return Some(task),
        };
        if task == TimedTask::Probe {
            self.schedule(TimedTask::CheckPaths, due + FIRST_CHECK_AFTER);
        }
        self.schedule(task, due + Duration::from_millis(period_ms));
        Some(task)
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadlines.values().copied().chain(self.deferred.first().map(|_| self.budget_at())).min()
    }

    pub(crate) fn end_iteration(&mut self, began: Instant, took: Duration) {
        if self.has_used_budget {
            self.refilled_at =
                self.refilled_at.max(began) + (took * CHARGE_FACTOR).clamp(CHARGE_LIMITS.0, CHARGE_LIMITS.1);
        }
        (self.is_urgent, self.has_used_budget) = (false, false);
    }

    fn due(&self, now: Instant) -> impl Iterator<Item = TimerKey> {
        self.deadlines.iter().filter(move |(_, at)| **at <= now).map(|(timer, _)| *timer)
    }

    fn budget_at(&self) -> Instant {
        self.refilled_at.checked_sub(BUDGET_RESERVE).unwrap_or(self.started)
    }

    fn set(&mut self, timer: TimerKey, at: Instant) {
        self.deadlines.entry(timer).and_modify(|due| *due = at.min(*due)).or_insert(at);
    }
}

/// Pod policies hold the prefixes of nodes, so whatever outdates routes outdates them too.
fn with_prerequisite(step: DirectorStep) -> impl Iterator<Item = DirectorStep> {
    (step == DirectorStep::Routes).then_some(DirectorStep::Gates).into_iter().chain([step])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run_iteration(scheduler: &mut StepScheduler, now: Instant) -> Vec<DirectorStep> {
        let steps = std::iter::from_fn(|| scheduler.poll_step(now)).collect();
        scheduler.end_iteration(now, Duration::from_millis(20));
        steps
    }

    #[test]
    fn stale_steps_run_once_in_their_order_and_not_before_their_time() {
        let (now, wait) = (Instant::now(), Duration::from_millis(20));
        let mut scheduler = StepScheduler::new(now);
        scheduler.mark(&[DirectorStep::Plumbing, DirectorStep::Routes, DirectorStep::Labels]);
        scheduler.defer(DirectorStep::Routes);
        scheduler.mark_at(DirectorStep::Edge, now + wait);
        scheduler.mark_at(DirectorStep::Edge, now + 2 * wait);
        assert_eq!(
            run_iteration(&mut scheduler, now),
            [DirectorStep::Labels, DirectorStep::Gates, DirectorStep::Routes, DirectorStep::Plumbing]
        );
        assert_eq!(run_iteration(&mut scheduler, now + wait), [DirectorStep::Edge]);
        assert_eq!(run_iteration(&mut scheduler, now + 2 * wait), []);
    }

    #[test]
    fn member_that_moves_all_the_time_takes_a_fifth_of_the_time_at_most() {
        let start = Instant::now();
        let (mut scheduler, mut rebuilds) = (StepScheduler::new(start), Vec::new());
        run_iteration(&mut scheduler, start);
        for ms in 0..60_000 {
            scheduler.defer(DirectorStep::Routes);
            if run_iteration(&mut scheduler, start + Duration::from_millis(ms)).contains(&DirectorStep::Routes) {
                rebuilds.push(ms);
            }
        }
        assert_eq!(rebuilds[..3], [0, 1, 2], "the first changes count at once");
        assert!((600..=621).contains(&rebuilds.len()), "{}", rebuilds.len());
        scheduler.ignore_budget();
        assert_eq!(
            run_iteration(&mut scheduler, start + Duration::from_millis(59_999)),
            [DirectorStep::Gates, DirectorStep::Routes]
        );
    }
}
