//! Runs jobs side by side.
//!
//! Most tests wait for daemons, so many can run at once. The longest start first, and others join them while the sum of their
//! expected loads fits the processors, or while the processors turn out to have room. Jobs that only compute fill the gaps at idle priority.

use anyhow::Result;
use overlay_netns_harness::interrupt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::job::{Job, Priority, Progress, Running};
use super::usage::{self, Processes};

/// The part of the processors that tests may fill. The rest absorbs their bursts.
const FILL: f64 = 0.85;
/// Jobs at once for each processor, however little they compute. They share locks in the kernel too.
const JOBS_PER_PROCESSOR: usize = 5;
/// Jobs that run at once even on a machine that is busy with other work.
const FEWEST_JOBS: usize = 3;
/// The pause between two starts, because making a lab is the busiest part of most tests.
const START_PAUSE: Duration = Duration::from_millis(200);
/// The time after a start from which the measured load includes the new job.
const SETTLING: Duration = Duration::from_secs(6);
const POLL: Duration = Duration::from_millis(50);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// The weight of the newest sample in the averages of the load.
const SMOOTHING: f64 = 0.1;

/// Starts jobs, and watches the machine's other load.
#[derive(Debug)]
pub(super) struct Crowd {
    processors: usize,
    /// The directory for the output of the jobs.
    logs: PathBuf,
    started: usize,
    /// Processors that other programs keep busy.
    other_load: f64,
    /// Processors that the jobs keep busy, without those at idle priority.
    own_load: f64,
    last_start: Instant,
    /// The time of the last sample, and the machine's processor time then.
    sampled: (Instant, Duration),
}

impl Crowd {
    pub(super) fn new(processors: usize, logs: PathBuf) -> Crowd {
        let sampled = (Instant::now(), usage::of_machine());
        Crowd { processors, logs, started: 0, other_load: 0.0, own_load: 0.0, last_start: Instant::now(), sampled }
    }

    pub(super) fn logs(&self) -> &Path {
        &self.logs
    }

    /// Runs all these jobs, and reports each test and each job as it ends.
    pub(super) fn run(
        &mut self,
        mut waiting: Vec<Job>,
        mut report: impl FnMut(Progress<'_>) -> Result<()>,
    ) -> Result<()> {
        Crowd::sort(&mut waiting);
        self.sampled = (Instant::now(), usage::of_machine());
        let mut running = Vec::<Running>::new();
        while !(waiting.is_empty() && running.is_empty()) {
            let jobs: Vec<&Job> = running.iter().map(|one| &one.job).collect();
            let may_start = jobs.is_empty() || self.last_start.elapsed() >= START_PAUSE;
            if let Some(at) = self.next(&waiting, &jobs).filter(|_| may_start) {
                self.started += 1;
                running.push(waiting.remove(at).start(&self.logs, self.started)?);
                self.last_start = Instant::now();
            }
            std::thread::sleep(POLL);
            interrupt::hold_if_interrupted();
            self.sample(&mut running);
            for at in (0..running.len()).rev() {
                if let Some(finished) = running[at].poll(&mut report)? {
                    running.remove(at);
                    report(Progress::Job(&finished))?;
                }
            }
        }
        Ok(())
    }

    /// Puts the longest first. The wall time of a job at idle priority depends on the others, so its processor time counts.
    fn sort(jobs: &mut [Job]) {
        let length = |job: &Job| match (job.priority, job.expected) {
            (Priority::Idle, cost) => cost.processor_s,
            (_, cost) => cost.wall_s,
        };
        jobs.sort_by(|one, other| length(other).total_cmp(&length(one)));
    }

    /// The first waiting job that can start beside the running ones.
    fn next(&self, waiting: &[Job], running: &[&Job]) -> Option<usize> {
        let load = |job: &Job| job.expected.load();
        let (idle, busy): (Vec<&Job>, Vec<&Job>) = running.iter().partition(|job| job.priority == Priority::Idle);
        let room = self.processors as f64 * FILL - self.other_load - busy.iter().map(|job| load(job)).sum::<f64>();
        let has_lane = busy.len() < self.processors * JOBS_PER_PROCESSOR;
        // A job that is heavy on average may wait for minutes at a time.
        let is_underused =
            self.last_start.elapsed() >= SETTLING && self.own_load + self.other_load < self.processors as f64 * FILL;
        waiting.iter().position(|job| match job.priority {
            Priority::Quiet => running.is_empty(),
            // Checks take turns at cargo's lock, so a second one would only occupy a lane.
            Priority::Idle if job.tests.is_none() && idle.iter().any(|job| job.tests.is_none()) => false,
            Priority::Idle => idle.len() < self.processors,
            Priority::Normal => busy.len() < FEWEST_JOBS || (has_lane && (is_underused || load(job) <= room)),
        })
    }

    fn sample(&mut self, running: &mut [Running]) {
        let (then, before) = self.sampled;
        if then.elapsed() < SAMPLE_EVERY {
            return;
        }
        let processes = Processes::now();
        let mut own = Duration::ZERO;
        let mut at_idle_priority = Duration::ZERO;
        for one in running {
            let used = one.sample(&processes);
            own += used;
            if one.job.priority == Priority::Idle {
                at_idle_priority += used;
            }
        }

        self.sampled = (Instant::now(), usage::of_machine());
        let other = self.sampled.1.saturating_sub(before + own).div_duration_f64(self.sampled.0 - then);
        self.other_load += SMOOTHING * (other - self.other_load);
        self.own_load += SMOOTHING * ((own - at_idle_priority).div_duration_f64(self.sampled.0 - then) - self.own_load);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::times::Cost;

    fn job(name: &str, priority: Priority) -> Job {
        let mut job = Job::check(name, Vec::new(), priority);
        job.expected = match name {
            "heavy" => Cost::in_seconds(100.0, 50.0),
            "long" => Cost::in_seconds(500.0, 5.0),
            _ => Cost::in_seconds(10.0, 0.5),
        };
        job
    }

    /// Two processors, on which a job has always just started.
    fn crowd() -> Crowd {
        Crowd { last_start: Instant::now() + Duration::from_secs(3600), ..Crowd::new(2, PathBuf::new()) }
    }

    /// The jobs that start before any has ended.
    fn started(crowd: &Crowd, names: &[&str], priority: Priority) -> Vec<String> {
        let mut waiting: Vec<Job> = names.iter().map(|name| job(name, priority)).collect();
        Crowd::sort(&mut waiting);
        let mut running = Vec::new();
        while let Some(at) = crowd.next(&waiting, &running.iter().collect::<Vec<_>>()) {
            running.push(waiting.remove(at));
        }
        running.into_iter().map(|job| job.name).collect()
    }

    #[test]
    fn longest_starts_first_and_a_light_job_passes_a_heavy_one_that_does_not_fit() {
        let names = ["light", "heavy", "heavy", "heavy", "heavy", "long"];
        assert_eq!(started(&crowd(), &names, Priority::Normal), ["long", "heavy", "heavy", "heavy", "light"]);
    }

    #[test]
    fn other_programs_leave_room_for_fewer_jobs() {
        let mut crowd = crowd();
        assert_eq!(started(&crowd, &["light"; 20], Priority::Normal).len(), 2 * JOBS_PER_PROCESSOR);
        crowd.other_load = 2.0;
        assert_eq!(started(&crowd, &["light"; 20], Priority::Normal).len(), FEWEST_JOBS);
    }

    #[test]
    fn job_that_does_not_fit_starts_once_the_others_turn_out_to_wait() {
        let heavy = job("heavy", Priority::Normal);
        let mut crowd = Crowd { last_start: Instant::now() - SETTLING, own_load: 1.9, ..crowd() };
        assert_eq!(crowd.next(std::slice::from_ref(&heavy), &[&heavy; 4]), None);
        crowd.own_load = 0.5;
        assert_eq!(crowd.next(std::slice::from_ref(&heavy), &[&heavy; 4]), Some(0));
    }

    #[test]
    fn quiet_job_runs_alone() {
        assert_eq!(started(&crowd(), &["light", "long"], Priority::Quiet), ["long"]);
    }
}
