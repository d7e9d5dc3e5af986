//! One health check: turns the results of its runs into the status that is published.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_wire::service::{CheckProbe, CheckSpec, Health};

/// The most status changes within [`FLAP_WINDOW`] before a check is held critical.
const MAX_CHANGES: usize = 6;
/// The time in which changes are counted.
const FLAP_WINDOW: Duration = Duration::from_secs(60);
/// The first hold time of a flapping check. It doubles each time.
const FIRST_DAMPING: Duration = Duration::from_secs(10);
/// The longest hold time.
const MAX_DAMPING: Duration = Duration::from_secs(120);
/// The longest output that is kept from a check.
pub const MAX_OUTPUT_BYTES: usize = 4096;

/// The effect of a result.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum HealthChange {
    /// Nothing that others need to know.
    None,
    /// The status changed.
    Turned(Health),
    /// It changes so often that it is held critical for a while.
    Flapping(Duration),
}

/// The state of one check.
#[derive(Clone, Debug)]
pub struct CheckState {
    fall: u8,
    rise: u8,
    /// For a check with a TTL: the time allowed between reports.
    ttl: Option<Duration>,
    health: Health,
    has_result: bool,
    /// Consecutive results that disagree with the current status.
    streak: u8,
    output: String,
    changes: VecDeque<Instant>,
    damped_until: Option<Instant>,
    damping: Duration,
    /// The deadline for the next report.
    expires: Option<Instant>,
    /// The time at which it became critical.
    critical_since: Option<Instant>,
}

impl CheckState {
    /// A check without a result.
    #[must_use]
    pub fn new(spec: &CheckSpec, now: Instant) -> Self {
        let ttl = if let CheckProbe::Ttl(ttl) = spec.probe { Some(ttl.duration()) } else { None };
        Self {
            fall: spec.fall.max(1),
            rise: spec.rise.max(1),
            ttl,
            health: spec.initial,
            has_result: false,
            streak: 0,
            output: String::new(),
            changes: VecDeque::new(),
            damped_until: None,
            damping: FIRST_DAMPING,
            expires: ttl.map(|ttl| now + ttl),
            critical_since: (spec.initial == Health::Critical).then_some(now),
        }
    }

    /// Restores the state from an earlier run of the daemon; `left` is what remains of the TTL.
    pub fn resume(&mut self, health: Health, output: String, left: Duration, now: Instant) {
        (self.health, self.has_result, self.output) = (health, true, output);
        self.critical_since = (health == Health::Critical).then_some(now);
        self.expires = self.ttl.map(|ttl| now + left.min(ttl));
    }

    /// The current status.
    #[must_use]
    pub fn health(&self) -> Health {
        if self.damped_until.is_some() { Health::Critical } else { self.health }
    }

    /// The output of the last run.
    #[must_use]
    pub fn output(&self) -> &str {
        &self.output
    }

    /// Whether the last run has failed, and the check counts as critical.
    #[must_use]
    pub fn has_failed(&self) -> bool {
        self.has_result && self.health == Health::Critical && self.streak == 0
    }

    /// Whether it is held critical, because it changes too often.
    #[must_use]
    pub fn is_flapping(&self) -> bool {
        self.damped_until.is_some()
    }

    /// The time left until the TTL expires.
    #[must_use]
    pub fn left(&self, now: Instant) -> Duration {
        self.expires.map_or(Duration::ZERO, |expires| expires.saturating_duration_since(now))
    }

    /// How long it has been critical.
    #[must_use]
    pub fn critical_for(&self, now: Instant) -> Option<Duration> {
        self.critical_since.map(|since| now.saturating_duration_since(since))
    }

    /// Handles the result of a run, or a reported status.
    pub fn handle_result(&mut self, result: Health, mut output: String, now: Instant) -> HealthChange {
        let end = (0..=MAX_OUTPUT_BYTES.min(output.len())).rev().find(|end| output.is_char_boundary(*end));
        output.truncate(end.unwrap_or(0));
        self.output = output;
        self.expires = self.ttl.map(|ttl| now + ttl);
        let needed = match (self.ttl, self.health, result) {
            // A reported status is trusted at once.
            (Some(_), _, _) => 1,
            _ if !self.has_result => 1,
            (None, Health::Critical, Health::Critical) => u8::MAX,
            (None, _, Health::Critical) => self.fall,
            (None, Health::Critical, _) => self.rise,
            (None, _, _) => 1,
        };
        self.has_result = true;
        if result == self.health {
            self.streak = 0;
            return HealthChange::None;
        }
        self.streak = self.streak.saturating_add(1);
        if self.streak < needed {
            return HealthChange::None;
        }
        self.transition(result, now)
    }

    /// Handles an expired TTL, or the end of the time for which a flapping check is held critical.
    pub fn handle_timeout(&mut self, now: Instant) -> HealthChange {
        if self.damped_until.is_some_and(|until| until <= now) {
            self.forget_old_changes(now);
            if self.changes.len() > MAX_CHANGES {
                return self.damp(now);
            }
            self.damped_until = None;
            self.damping = FIRST_DAMPING;
            if self.health != Health::Critical {
                return HealthChange::Turned(self.health);
            }
        }
        if self.expires.is_some_and(|expires| expires <= now) && self.health != Health::Critical {
            self.expires = None;
            "no heartbeat before the TTL expired".clone_into(&mut self.output);
            return self.transition(Health::Critical, now);
        }
        HealthChange::None
    }

    /// When [`Self::handle_timeout`] has something to do.
    #[must_use]
    pub fn poll_timeout(&self) -> Option<Instant> {
        let expires = self.expires.filter(|_| self.health != Health::Critical);
        expires.into_iter().chain(self.damped_until).min()
    }

    fn transition(&mut self, to: Health, now: Instant) -> HealthChange {
        (self.health, self.streak) = (to, 0);
        self.critical_since = if to == Health::Critical { self.critical_since.or(Some(now)) } else { None };
        self.forget_old_changes(now);
        self.changes.push_back(now);
        if self.damped_until.is_some() {
            return HealthChange::None;
        }
        if self.changes.len() > MAX_CHANGES { self.damp(now) } else { HealthChange::Turned(to) }
    }

    /// Holds the check critical, doubling the time for as long as it keeps flapping.
    fn damp(&mut self, now: Instant) -> HealthChange {
        let damping = self.damping;
        self.damping = (damping * 2).min(MAX_DAMPING);
        self.damped_until = Some(now + damping);
        HealthChange::Flapping(damping)
    }

    fn forget_old_changes(&mut self, now: Instant) {
        while self.changes.front().is_some_and(|at| now.saturating_duration_since(*at) > FLAP_WINDOW) {
            self.changes.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_wire::service::TimeSpan;

    const SECOND: Duration = Duration::from_secs(1);

    fn check(fall: u8, rise: u8) -> (CheckState, Instant) {
        let now = Instant::now();
        let spec = CheckSpec { fall, rise, ..CheckSpec::new(CheckProbe::Http("http://a/".into())) };
        (CheckState::new(&spec, now), now)
    }

    fn feed(state: &mut CheckState, results: &[Health], now: Instant) -> Vec<Health> {
        results
            .iter()
            .map(|result| {
                state.handle_result(*result, String::new(), now);
                state.health()
            })
            .collect()
    }

    #[test]
    fn it_falls_and_rises_after_so_many_in_a_row_and_the_first_result_counts_at_once() {
        use Health::{Critical as C, Passing as P, Warning as W};
        let (mut state, now) = check(2, 2);
        assert_eq!(state.health(), C);
        assert_eq!(feed(&mut state, &[P, C, P, C, C, P, C, P, P], now), [P, P, P, P, C, C, C, C, P]);
        assert_eq!(feed(&mut state, &[W, P], now), [W, P]);
    }

    #[test]
    fn check_that_changes_all_the_time_is_held_and_let_go() {
        let (mut state, start) = check(1, 1);
        let mut seen = 0;
        let mut before = state.health();
        let mut flapped = 0;
        for second in 0..60 {
            let now = start + SECOND * second;
            state.handle_timeout(now);
            let result = if second % 2 == 0 { Health::Passing } else { Health::Critical };
            flapped +=
                usize::from(matches!(state.handle_result(result, String::new(), now), HealthChange::Flapping(_)));
            seen += usize::from(state.health() != before);
            before = state.health();
        }
        assert!(flapped >= 1 && seen <= 6, "{flapped} holds, {seen} changes seen");
        let calm = start + SECOND * 62;
        state.handle_result(Health::Passing, String::new(), calm);
        state.handle_timeout(calm);
        assert_eq!(state.health(), Health::Critical);
        state.handle_timeout(calm + SECOND * 120);
        assert_eq!(state.health(), Health::Passing);
    }

    #[test]
    fn silence_ends_a_check_that_waits_to_be_told_also_over_a_restart() {
        let spec = CheckSpec::new(CheckProbe::Ttl(TimeSpan::from_secs(10)));
        let start = Instant::now();
        let mut state = CheckState::new(&spec, start);
        assert_eq!(state.handle_result(Health::Passing, "ok".into(), start), HealthChange::Turned(Health::Passing));
        let later = start + SECOND * 6;
        assert_eq!(state.handle_timeout(later), HealthChange::None);
        let mut again = CheckState::new(&spec, later);
        again.resume(state.health(), state.output().to_owned(), state.left(later), later);
        assert_eq!((again.health(), again.left(later)), (Health::Passing, SECOND * 4));
        assert_eq!(again.poll_timeout(), Some(start + SECOND * 10));
        assert_eq!(again.handle_timeout(start + SECOND * 10), HealthChange::Turned(Health::Critical));
        assert_eq!(again.critical_for(start + SECOND * 12), Some(SECOND * 2));
    }

    #[test]
    fn output_is_cut_at_a_character() {
        let (mut state, now) = check(1, 1);
        state.handle_result(Health::Passing, "ü".repeat(MAX_OUTPUT_BYTES), now);
        assert_eq!(state.output().len(), MAX_OUTPUT_BYTES);
        state.handle_result(Health::Passing, format!("a{}", "ü".repeat(MAX_OUTPUT_BYTES)), now);
        assert_eq!(state.output().len(), MAX_OUTPUT_BYTES - 1);
    }
}
