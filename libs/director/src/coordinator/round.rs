//! The order of a round, and when the next one begins. Sites and the mesh both follow it.
//!
//! A step starts only after the job of the previous step has finished. So this host's packet path lets a proxy reach a backend
//! before the proxy hears of that backend.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_control::api::Problem;
use overlay_control::{ApiError, ProblemCode};

use super::messages::{CoordinatorAction, CoordinatorJob, HostState};
use super::supervisor::{ProxyKind, ProxySupervisor};
use crate::ClockReading;

/// The time between rounds while a feature is in use. Proxies report at the same rate.
const TICK: Duration = Duration::from_secs(1);
/// The longest pause after a round. A pause is as long as its round was, so members cannot keep a processor busy.
const MAX_PAUSE: Duration = Duration::from_secs(1);

/// The context of a step.
pub(super) struct RoundContext<'a> {
    pub(super) host: &'a HostState,
    pub(super) now: ClockReading,
    pub(super) actions: &'a mut VecDeque<CoordinatorAction>,
}

impl RoundContext<'_> {
    /// Returns a revision for a proxy's tables that no earlier run of the daemon has used.
    pub(super) fn next_revision(&self, last: u64) -> u64 {
        self.now.unix_ms.saturating_mul(1000).max(last + 1)
    }
}

/// How soon a feature needs a round.
#[derive(Debug, Clone, Copy)]
pub(super) enum RoundDue {
    /// A request is waiting, so the pause is skipped.
    Immediately,
    /// At this time or at the end of the pause, whichever is later.
    At(Instant),
    /// Not until something changes.
    Never,
}

/// Sites or the mesh. A feature supplies the steps of a round, and has no say in their order.
pub(super) trait ProxyFeature {
    const KIND: ProxyKind;

    fn supervisor(&mut self) -> &mut ProxySupervisor;

    /// Whether it needs a tick every second.
    fn is_in_use(&self) -> bool;

    fn due(&self, context: &RoundContext<'_>) -> RoundDue;

    fn handle_tick(&mut self, now: Instant);

    /// Asks for a new plan, if the last one is outdated.
    fn plan(&mut self, context: &mut RoundContext<'_>) -> Option<CoordinatorJob>;

    /// Hands new requirements to the packet path, if there are any.
    fn open_path(&mut self, context: &mut RoundContext<'_>) -> Option<CoordinatorJob>;

    /// Sends the proxy its tables, if they have changed.
    fn tell_proxy(&mut self, context: &mut RoundContext<'_>);

    /// Whether it has made tables from current requirements, and so knows whether this host needs the proxy.
    fn has_tables(&self) -> bool;

    /// Asks for its state to be saved, if that has changed.
    fn save(&mut self) -> Option<CoordinatorJob>;

    /// Lists its problems, including a failure to save. Returns `None` while it is too early to tell.
    fn problems(&self, host: &HostState, unsaved: Option<Problem>) -> Option<Vec<Problem>>;
}

#[derive(Debug, Clone, Copy)]
enum RoundStep {
    Plan,
    OpenPath,
    TellProxy,
    StartProxy,
    Save,
    Report,
}

/// The steps of every round.
const ORDER: [RoundStep; 6] = [
    RoundStep::Plan,
    RoundStep::OpenPath,
    RoundStep::TellProxy,
    RoundStep::StartProxy,
    RoundStep::Save,
    RoundStep::Report,
];

/// The rounds of one feature.
#[derive(Debug, Default)]
pub(super) struct RoundRunner {
    /// `None` while the coordinator is stopped.
    schedule: Option<RoundSchedule>,
    current: Option<ActiveRound>,
    /// The start of the next round, as of the last iteration.
    deadline: Option<Instant>,
    save_error: Option<ApiError>,
}

#[derive(Debug)]
struct RoundSchedule {
    next_tick: Instant,
    paused_until: Instant,
}

#[derive(Debug)]
struct ActiveRound {
    began: Instant,
    remaining: std::slice::Iter<'static, RoundStep>,
    has_job_in_flight: bool,
}

impl RoundRunner {
    pub(super) fn start(&mut self, now: Instant) {
        let schedule = RoundSchedule { next_tick: now, paused_until: now };
        *self = Self { schedule: Some(schedule), ..Self::default() };
    }

    pub(super) fn stop(&mut self) {
        self.schedule = None;
    }

    pub(super) fn handle_job_done(&mut self) {
        if let Some(round) = &mut self.current {
            round.has_job_in_flight = false;
        }
    }

    pub(super) fn handle_saved(&mut self, outcome: Result<(), ApiError>) {
        self.save_error = outcome.err();
        self.handle_job_done();
    }

    pub(super) fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Continues the current round, or begins one that is due.
    pub(super) fn advance(&mut self, feature: &mut impl ProxyFeature, context: &mut RoundContext<'_>) {
        let now = context.now.instant;
        if self.next_round(feature, context).is_some_and(|start| start <= now) {
            self.begin_round(feature, now);
        }

        self.continue_round(feature, context);
        self.deadline = self.next_round(feature, context);
    }

    fn next_round(&self, feature: &mut impl ProxyFeature, context: &RoundContext<'_>) -> Option<Instant> {
        if self.current.is_some() {
            return None;
        }
        let schedule = self.schedule.as_ref()?;
        let now = context.now.instant;

        let for_feature = match feature.due(context) {
            RoundDue::Immediately => return Some(now),
            RoundDue::At(time) => Some(time),
            RoundDue::Never => None,
        };
        let for_proxy = feature.supervisor().has_updates().then_some(now);
        let for_tick = feature.is_in_use().then_some(schedule.next_tick);

        let earliest = [for_feature, for_proxy, for_tick].into_iter().flatten().min()?;
        Some(earliest.max(schedule.paused_until))
    }

    fn begin_round(&mut self, feature: &mut impl ProxyFeature, now: Instant) {
        if let Some(schedule) = &mut self.schedule
            && schedule.next_tick <= now
            && feature.is_in_use()
        {
            schedule.next_tick = now + TICK;
            feature.handle_tick(now);
        }

        feature.supervisor().clear_updates();
        self.current = Some(ActiveRound { began: now, remaining: ORDER.iter(), has_job_in_flight: false });
    }

    fn continue_round(&mut self, feature: &mut impl ProxyFeature, context: &mut RoundContext<'_>) {
        let Some(mut round) = self.current.take_if(|round| !round.has_job_in_flight) else { return };

        while let Some(step) = round.remaining.next() {
            if let Some(job) = self.run_step(*step, feature, context) {
                context.actions.push_back(CoordinatorAction::Run(job));
                self.current = Some(ActiveRound { has_job_in_flight: true, ..round });
                return;
            }
        }

        if let Some(schedule) = &mut self.schedule {
            let took = context.now.instant.saturating_duration_since(round.began);
            schedule.paused_until = context.now.instant + took.min(MAX_PAUSE);
        }
    }

    fn run_step<F: ProxyFeature>(
        &self,
        step: RoundStep,
        feature: &mut F,
        context: &mut RoundContext<'_>,
    ) -> Option<CoordinatorJob> {
        match step {
            RoundStep::Plan => feature.plan(context),
            RoundStep::OpenPath => feature.open_path(context),
            RoundStep::TellProxy => {
                feature.tell_proxy(context);
                None
            }
            RoundStep::StartProxy => {
                if feature.has_tables()
                    && let Some(demand) = feature.supervisor().poll_signal(context.now.instant)
                {
                    context.actions.push_back(CoordinatorAction::SignalDemand(F::KIND, demand));
                }
                None
            }
            RoundStep::Save => feature.save(),
            RoundStep::Report => {
                let unsaved = self.save_error.as_ref().map(|error| not_saved(F::KIND, error));
                if let Some(problems) = feature.problems(context.host, unsaved) {
                    context.actions.push_back(CoordinatorAction::ShowProblems(F::KIND, problems));
                }
                None
            }
        }
    }
}

fn not_saved(kind: ProxyKind, error: &ApiError) -> Problem {
    let what = match kind {
        ProxyKind::Sites => "the sites are active but not saved",
        ProxyKind::Mesh => "the mesh is active but not saved",
    };
    Problem {
        code: ProblemCode::StateNotSaved.into(),
        what: what.to_owned(),
        why: error.why.clone(),
        next: error.next.clone(),
    }
}
