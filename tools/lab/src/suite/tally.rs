//! The verdicts of a run, and its closing lines.

use anyhow::Result;
use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::job::{Finished, Priority, Tests};
use super::report::{Outcome, Verdict, first_panic};

/// The closing line shows this many reasons for skipping, each cut to this length.
const CLOSING_REASONS: usize = 3;
const CLOSING_COLUMNS: usize = 120;

/// Whether a run may leave tests out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Skips {
    Allowed,
    Fail,
}

/// The treatment of a missed time limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum TimeLimits {
    /// The test runs again alone, and a second miss fails it.
    #[default]
    Judged,
    /// The miss is only shown. If it has cost the test an assertion, the test runs again alone, and counts as skipped if that recurs.
    Repeated,
    /// The miss is only shown.
    Shown,
}

/// Tests of one program that wait for the quiet phase.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Postponed {
    pub(super) tests: Tests,
    /// Those among them that have missed a time limit already. They get no further run.
    pub(super) missed: Vec<String>,
}

/// The verdicts so far.
#[derive(Debug, Default)]
pub(super) struct Tally {
    time_limits: TimeLimits,
    passed: usize,
    /// The tests among those passed that an earlier run has judged.
    resumed: usize,
    failures: Vec<String>,
    /// The skipped tests, by reason.
    skipped: BTreeMap<String, Vec<String>>,
    /// The missed time limits, each with its treatment.
    misses: Vec<String>,
    /// The first panic of each job that failed.
    panics: Vec<String>,
    /// The parts of the suite that the run leaves out, each with its command.
    pub(super) left_out: Vec<String>,
    /// The reason why the lab cannot run here, with the remedy.
    pub(super) obstacle: Option<String>,
}

impl Tally {
    pub(super) fn new(time_limits: TimeLimits) -> Tally {
        Tally { time_limits, ..Tally::default() }
    }

    /// Counts a check.
    pub(super) fn check(&mut self, name: &str, outcome: Result<()>) {
        match outcome {
            Ok(()) => {
                println!("ok      {name}");
                self.passed += 1;
            }
            Err(error) => {
                println!("FAILED  {name}\n{error:#}");
                self.failures.push(name.to_owned());
            }
        }
    }

    /// Counts a test that has passed in an earlier run.
    pub(super) fn resume(&mut self) {
        self.passed += 1;
        self.resumed += 1;
    }

    /// Whether a test with this verdict has passed for good.
    pub(super) fn accepts(&self, verdict: Verdict) -> bool {
        match verdict {
            Verdict::Passed => true,
            Verdict::Overdue => self.time_limits != TimeLimits::Judged,
            Verdict::Late => self.time_limits == TimeLimits::Shown,
            Verdict::Deferred | Verdict::Skipped | Verdict::Failed => false,
        }
    }

    pub(super) fn skip(&mut self, name: String, reason: &str) {
        self.skipped.entry(reason.to_owned()).or_default().push(name);
    }

    /// Counts a job, and returns its tests that have no verdict yet. `missed` names those that have missed a limit before.
    pub(super) fn add(&mut self, finished: &Finished, missed: &[String]) -> Option<Postponed> {
        let Finished { job, outcomes, other_output, has_succeeded, cost } = finished;
        let took = format!("{:.1} s, {:.1} s of processor time", cost.wall_s, cost.processor_s);
        let Some(tests) = &job.tests else {
            let outcome = if *has_succeeded { Ok(()) } else { Err(anyhow::Error::msg(other_output.clone())) };
            self.check(&format!("{} ({took})", job.name), outcome);
            return None;
        };

        let passed_before = self.passed;
        let failures_before = self.failures.len();
        let mut postponed = Postponed { tests: Tests { names: Vec::new(), ..tests.clone() }, missed: Vec::new() };
        let mut skipped = 0;
        for Outcome { test, verdict, reason, .. } in outcomes {
            let name = tests.full_name(test);
            match verdict {
                Verdict::Passed => self.passed += 1,
                Verdict::Failed => self.failures.push(name),
                Verdict::Skipped => {
                    skipped += 1;
                    self.skip(name, reason);
                }
                Verdict::Deferred if job.priority == Priority::Quiet => {
                    self.failures.push(format!("{name} did not run"))
                }
                Verdict::Deferred => postponed.tests.names.push(test.clone()),
                Verdict::Overdue | Verdict::Late if self.accepts(*verdict) => {
                    self.passed += 1;
                    self.misses.push(format!("late, not judged: {name}: {reason}"));
                }
                Verdict::Overdue | Verdict::Late if !missed.contains(test) => {
                    self.misses.push(format!("run again alone: {name}: {reason}"));
                    postponed.missed.push(test.clone());
                    postponed.tests.names.push(test.clone());
                }
                _ if self.time_limits == TimeLimits::Judged => self.failures.push(format!("{name}: {reason}")),
                _ => {
                    skipped += 1;
                    self.skip(name, &format!("too slow to be judged: {reason}"));
                }
            }
        }
        if finished.has_failed_outside_tests() {
            self.failures.push(format!("{} did not run to its end", job.name));
        } else if outcomes.len() < tests.names.len() {
            self.failures.push(format!("{} ran only {} of {} tests", job.name, outcomes.len(), tests.names.len()));
        }

        let mut counts = format!("{} passed", self.passed - passed_before);
        for (count, what) in [(skipped, "skipped"), (postponed.tests.names.len(), "left for the quiet phase")] {
            counts += &if count > 0 { format!(", {count} {what}") } else { String::new() };
        }
        if self.failures.len() == failures_before {
            println!("ok      {} ({counts}; {took})", job.name);
        } else {
            println!("FAILED  {} ({counts}; {took})", job.name);
            self.show_failure(finished);
        }
        Some(postponed).filter(|postponed| !postponed.tests.names.is_empty())
    }

    /// Prints a job's output without that of the tests that passed.
    fn show_failure(&mut self, finished: &Finished) {
        let mut output = finished.other_output.clone();
        for failed in finished.outcomes.iter().filter(|outcome| outcome.verdict == Verdict::Failed) {
            output += &format!("---- {}: failed\n{}", failed.test, failed.output);
        }
        // It is indented, so that no tool takes it for this run's own result.
        output.lines().for_each(|line| println!("  {line}"));
        self.panics.extend(first_panic(&output));
    }

    /// Whether no test or check has had a verdict.
    pub(super) fn is_empty(&self) -> bool {
        self.passed == 0 && self.failures.is_empty() && self.skipped.is_empty()
    }

    pub(super) fn has_passed(&self, skips: Skips) -> bool {
        self.failures.is_empty() && (skips == Skips::Allowed || self.skipped.is_empty())
    }

    /// The end of the output. It repeats what went wrong, because a log may be cut to its end.
    pub(super) fn summary(&self, skips: Skips) -> String {
        let mut text = String::new();
        let mut line = |line: String| writeln!(text, "{line}").expect("a string takes any text");
        self.misses.iter().for_each(|miss| line(miss.clone()));
        self.panics.iter().for_each(|panic| line(panic.clone()));
        self.failures.iter().for_each(|failure| line(format!("failed: {failure}")));
        for (reason, names) in &self.skipped {
            let more = if names.len() > 1 { format!(" and {} more", names.len() - 1) } else { String::new() };
            line(format!("skipped: {}{more}: {reason}", names[0]));
        }
        self.obstacle.iter().for_each(|obstacle| line(format!("note: {obstacle}")));
        self.left_out.iter().for_each(|part| line(format!("left out: {part}")));
        if self.resumed > 0 {
            line(format!("resumed: {} tests had passed with the same programs, and did not run again", self.resumed));
        }
        let skipped: usize = self.skipped.values().map(Vec::len).sum();
        let (passed, failed) = (self.passed, self.failures.len());
        match skips {
            Skips::Fail if skipped > 0 => {
                line("with CI=true, a skipped test counts as a failure".to_owned());
                line(format!("{passed} passed, {} failed, 0 skipped", failed + skipped));
            }
            _ => line(format!("{passed} passed, {failed} failed, {skipped} skipped{}", self.reasons())),
        }
        text
    }

    /// The commonest reasons for skipping, in brackets.
    fn reasons(&self) -> String {
        let mut reasons: Vec<(usize, &String)> = self.skipped.iter().map(|(why, names)| (names.len(), why)).collect();
        reasons.sort_by_key(|(count, _)| std::cmp::Reverse(*count));
        let short = |(count, why): &(usize, &String)| format!("{count}: {why:.CLOSING_COLUMNS$}");
        let mut shown: Vec<String> = reasons.iter().take(CLOSING_REASONS).map(short).collect();
        shown.extend((reasons.len() > CLOSING_REASONS).then(|| "more above".to_owned()));
        if shown.is_empty() { String::new() } else { format!(" ({})", shown.join("; ")) }
    }
}
