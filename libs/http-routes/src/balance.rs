//! The choice of an instance for each request, the ejection of failing ones, and the budget for retries.
//!
//! Of two random instances the one with fewer requests and recent failures wins. Latency does not count, because it would favour an
//! instance that fails fast. Threads share this state without locks, so a count may briefly be off by one.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

/// The failures in a row that eject an instance.
const FAILURES_TO_EJECT: u32 = 5;
/// The same for attempts to connect.
const REFUSALS_TO_EJECT: u32 = 3;
/// The first ejection. Each further failure adds as much, up to [`MAX_EJECTIONS`] times.
const EJECTION_MS: u64 = 5000;
const MAX_EJECTIONS: u32 = 6;
/// How long a failure counts against an instance, and as how many requests.
const PENALTY: (u64, u64) = (2000, 4);
/// How often an instance is tried while none accepts connections.
const PROBE_EVERY_MS: u64 = 1000;
/// The requests that earn one retry: a budget of 20 %.
const REQUESTS_PER_RETRY: u32 = 5;
/// The most retries that can be saved up.
const MAX_RETRIES: u32 = 200;

/// The end of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// The instance has answered.
    Answered,
    /// It has answered 502, 503 or 504, or not at all. Clients can cause a 500 at will, so that counts as a normal response.
    Failed,
    /// It has not accepted a connection.
    Unreachable,
}

/// The load and recent failures of one instance, for all rules together.
#[derive(Debug, Default)]
pub struct InstanceHealth {
    /// The requests under way.
    pub in_flight: AtomicU32,
    failures: AtomicU32,
    refusals: AtomicU32,
    failed_ms: AtomicU64,
    ejected_until_ms: AtomicU64,
}

impl InstanceHealth {
    /// Notes the end of an attempt, and returns whether it has ejected the instance.
    pub fn note(&self, outcome: AttemptOutcome, now_ms: u64) -> bool {
        if outcome == AttemptOutcome::Answered {
            if self.failures.load(Relaxed) > 0 {
                self.reset();
            }
            return false;
        }
        let refusals = match outcome {
            AttemptOutcome::Unreachable => self.refusals.load(Relaxed).saturating_add(1),
            _ => 0,
        };
        self.refusals.store(refusals, Relaxed);
        self.failed_ms.store(now_ms, Relaxed);
        if self.is_ejected(now_ms) {
            return false;
        }
        let failures = self.failures.load(Relaxed).saturating_add(1);
        self.failures.store(failures, Relaxed);
        let is_ejected = failures >= FAILURES_TO_EJECT || refusals >= REFUSALS_TO_EJECT;
        if is_ejected {
            let times = failures.saturating_sub(FAILURES_TO_EJECT - 1).clamp(1, MAX_EJECTIONS);
            self.ejected_until_ms.store(now_ms + EJECTION_MS * u64::from(times), Relaxed);
        }
        is_ejected
    }

    /// Forgets all failures.
    pub fn reset(&self) {
        self.failures.store(0, Relaxed);
        self.refusals.store(0, Relaxed);
        self.ejected_until_ms.store(0, Relaxed);
    }

    /// Whether it is out of use because of its failures.
    #[must_use]
    pub fn is_ejected(&self, now_ms: u64) -> bool {
        now_ms < self.ejected_until_ms.load(Relaxed)
    }

    /// Whether it is ejected because it accepts no connections.
    #[must_use]
    pub fn is_unreachable(&self, now_ms: u64) -> bool {
        self.is_ejected(now_ms) && self.refusals.load(Relaxed) >= REFUSALS_TO_EJECT
    }

    /// Whether a failure still counts against it.
    #[must_use]
    pub fn has_failed_lately(&self, now_ms: u64) -> bool {
        self.failures.load(Relaxed) > 0
            && now_ms < self.failed_ms.load(Relaxed) + EJECTION_MS * u64::from(2 * MAX_EJECTIONS)
    }

    /// Claims the next probe of an unreachable instance.
    pub fn take_probe(&self, now_ms: u64) -> bool {
        self.failed_ms.try_update(Relaxed, Relaxed, |last| (now_ms >= last + PROBE_EVERY_MS).then_some(now_ms)).is_ok()
    }

    fn cost(&self, now_ms: u64) -> u64 {
        let is_recent = now_ms < self.failed_ms.load(Relaxed) + PENALTY.0;
        let failures = if is_recent { self.failures.load(Relaxed) } else { 0 };
        u64::from(self.in_flight.load(Relaxed)) + PENALTY.1 * u64::from(failures)
    }
}

/// An instance that can be chosen.
pub trait WeightedInstance {
    /// Its share of the requests, above zero.
    fn weight(&self) -> u16;
    /// Its health.
    fn health(&self) -> &InstanceHealth;
}

/// Chooses among the candidates that `is_eligible` accepts; `None` if all of those are unreachable and none is due for a probe.
///
/// If more than half are ejected, the fault is probably not theirs, and only the unreachable ones stay out.
pub fn choose<T: WeightedInstance>(
    all: &[T],
    is_eligible: impl Fn(&T) -> bool,
    random: u64,
    now_ms: u64,
) -> Option<&T> {
    let is_panic = all.iter().filter(|it| it.health().is_ejected(now_ms)).count() * 2 > all.len();
    let draw = |random: u64, taken: Option<&T>| {
        let usable = all.iter().filter(|it| {
            let is_out = if is_panic { it.health().is_unreachable(now_ms) } else { it.health().is_ejected(now_ms) };
            !is_out && is_eligible(it) && !taken.is_some_and(|taken| std::ptr::eq(taken, *it))
        });
        let total: u64 = usable.clone().map(|it| u64::from(it.weight())).sum();
        let (point, mut sum) = (((random & u64::from(u32::MAX)) * total) >> 32, 0);
        // Another thread may have ejected one meanwhile, so the last stands in.
        let reaches = |it: &&T| {
            sum += u64::from(it.weight());
            point < sum
        };
        usable.clone().find(reaches).or_else(|| usable.clone().next_back())
    };
    let Some(first) = draw(random, None) else {
        return all.iter().find(|it| is_eligible(it) && it.health().take_probe(now_ms));
    };
    let load = |one: &T, other: &T| one.health().cost(now_ms) * u64::from(other.weight());
    let second = if all.len() > 1 { draw(random >> 32, Some(first)) } else { None };
    Some(second.filter(|second| load(second, first) < load(first, second)).unwrap_or(first))
}

/// The retries that a service may still get. It starts full.
#[derive(Debug, Default)]
pub struct RetryBudget {
    /// The requests that it takes to fill it again.
    debt: AtomicU32,
}

impl RetryBudget {
    /// Counts a request.
    pub fn earn(&self) {
        let _ = self.debt.try_update(Relaxed, Relaxed, |debt| debt.checked_sub(1));
    }

    /// Takes a retry, if one is left.
    pub fn spend(&self) -> bool {
        let next = |debt: u32| Some(debt + REQUESTS_PER_RETRY).filter(|debt| *debt <= MAX_RETRIES * REQUESTS_PER_RETRY);
        self.debt.try_update(Relaxed, Relaxed, next).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct One(usize, u16, InstanceHealth);

    impl WeightedInstance for One {
        fn weight(&self) -> u16 {
            self.1
        }

        fn health(&self) -> &InstanceHealth {
            &self.2
        }
    }

    /// Sends a request every 10 ms, and counts them by instance.
    fn run(weights: &[u16], requests: u64, outcome: impl Fn(usize) -> AttemptOutcome) -> Vec<u64> {
        let all: Vec<One> =
            weights.iter().enumerate().map(|(at, weight)| One(at, *weight, InstanceHealth::default())).collect();
        let mut counts = vec![0; all.len()];
        for n in 1..=requests {
            if let Some(One(at, _, health)) = choose(&all, |_| true, n.wrapping_mul(0x9e37_79b9_7f4a_7c15), n * 10) {
                counts[*at] += 1;
                health.note(outcome(*at), n * 10);
            }
        }
        counts
    }

    #[test]
    fn idle_instances_get_requests_by_weight() {
        let counts = run(&[1, 3], 4000, |_| AttemptOutcome::Answered);
        assert!(counts[0].abs_diff(1000) < 50, "{counts:?}");
    }

    #[test]
    fn one_failing_instance_of_four_causes_under_a_tenth_of_round_robins_errors() {
        let counts = run(&[1; 4], 6000, |at| if at == 0 { AttemptOutcome::Failed } else { AttemptOutcome::Answered });
        assert!((5..150).contains(&counts[0]) && counts.iter().sum::<u64>() == 6000, "{counts:?}");
    }

    #[test]
    fn errors_of_all_instances_open_no_circuit_but_refusals_do() {
        assert_eq!(run(&[1; 2], 1000, |_| AttemptOutcome::Failed).iter().sum::<u64>(), 1000);
        let counts = run(&[1], 1000, |_| AttemptOutcome::Unreachable);
        assert!((10..20).contains(&counts[0]), "{counts:?}");
    }

    #[test]
    fn busier_of_two_loses() {
        let all = [One(0, 1, InstanceHealth::default()), One(1, 1, InstanceHealth::default())];
        all[0].2.in_flight.store(1, Relaxed);
        assert!([0, u64::MAX].iter().all(|random| choose(&all, |_| true, *random, 0).unwrap().0 == 1));
    }

    #[test]
    fn retries_settle_at_a_fifth_of_the_requests() {
        let budget = RetryBudget::default();
        let retries = (0..10_000).inspect(|_| budget.earn()).filter(|_| budget.spend()).count();
        assert!((2100..=2200).contains(&retries), "{retries}");
    }
}
