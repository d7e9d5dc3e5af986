//! Runs jobs side by side.
//!
//! Most tests wait for daemons, so many can run at once. The longest start first, and others join them while the sum of their
//! recorded loads fits the processors. Jobs that only compute fill the gaps at idle priority.

use anyhow::Result;
use overlay_netns_harness::interrupt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::job::{Finished, Job, Priority, Running};
use super::times::Times;
use super::usage::{self, Processes};

/// The part of the processors that tests may fill. The rest absorbs their bursts.
const FILL: f64 = 0.85;
/// Jobs at once for each processor, however little they compute. They share locks in the kernel too.
const JOBS_PER_PROCESSOR: usize = 5;
/// Jobs that run at once even on a machine that is busy with other work.
const FEWEST_JOBS: usize = 3;
/// The pause between two starts, because making a lab is the busiest part of most tests.
const START_PAUSE: Duration = Duration::from_millis(200);
const POLL: Duration = Duration::from_millis(50);
const SAMPLE_EVERY: Duration = Duration::from_secs(1);
/// The weight of the newest sample in the average of other programs' load.
const SMOOTHING: f64 = 0.1;

/// Starts jobs, and watches the machine's other load.
#[derive(Debug)]
pub(super) struct Crowd {
    record: Times,
    processors: usize,
    /// The directory for the output of the jobs.
    logs: PathBuf,
    started: usize,
    /// Processors that other programs keep busy.
    other_load: f64,
    /// The time of the last sample, and the machine's processor time then.
    sampled: (Instant, Duration),
}

impl Crowd {
    pub(super) fn new(record: Times, processors: usize, logs: PathBuf) -> Crowd {
        Crowd { record, processors, logs, started: 0, other_load: 0.0, sampled: (Instant::now(), usage::of_machine()) }
    }

    pub(super) fn logs(&self) -> &Path {
        &self.logs
    }

    /// Runs all these jobs, and reports each as it ends.
    pub(super) fn run(&mut self, mut waiting: Vec<Job>, mut report: impl FnMut(Finished)) -> Result<()> {
        self.sort(&mut waiting);
        self.sampled = (Instant::now(), usage::of_machine());
        let (mut running, mut next_start) = (Vec::<Running>::new(), Instant::now());
        while !(waiting.is_empty() && running.is_empty()) {
            let jobs: Vec<&Job> = running.iter().map(|one| &one.job).collect();
            if let Some(at) = self.next(&waiting, &jobs).filter(|_| jobs.is_empty() || Instant::now() >= next_start) {
                self.started += 1;
                let recorded = self.record.of(&waiting[at].name);
                running.push(waiting.remove(at).start(&self.logs, self.started, recorded)?);
                next_start = Instant::now() + START_PAUSE;
            }
            std::thread::sleep(POLL);
            interrupt::hold_if_interrupted();
            self.sample(&mut running);
            for at in (0..running.len()).rev() {
                if let Some(finished) = running[at].poll()? {
                    running.remove(at);
                    report(finished);
                }
            }
        }
        Ok(())
    }

    /// Puts the longest first. The wall time of a job at idle priority depends on the others, so its processor time counts.
    fn sort(&self, jobs: &mut [Job]) {
        let length = |job: &Job| match (job.priority, self.record.of(&job.name)) {
            (Priority::Idle, cost) => cost.processor_s,
            (_, cost) => cost.wall_s,
        };
        jobs.sort_by(|one, other| length(other).total_cmp(&length(one)));
    }

    /// The first waiting job that can start beside the running ones.
    fn next(&self, waiting: &[Job], running: &[&Job]) -> Option<usize> {
        let load = |job: &Job| self.record.of(&job.name).load();
        let (idle, busy): (Vec<&Job>, Vec<&Job>) = running.iter().partition(|job| job.priority == Priority::Idle);
        let room = self.processors as f64 * FILL - self.other_load - busy.iter().map(|job| load(job)).sum::<f64>();
        let has_lane = busy.len() < self.processors * JOBS_PER_PROCESSOR;
        waiting.iter().position(|job| match job.priority {
            Priority::Quiet => running.is_empty(),
            // Checks take turns at cargo's lock, so a second one would only occupy a lane.
            Priority::Idle if job.tests.is_none() && idle.iter().any(|job| job.tests.is_none()) => false,
            Priority::Idle => idle.len() < self.processors,
            Priority::Normal => busy.len() < FEWEST_JOBS || (has_lane && load(job) <= room),
        })
    }

    fn sample(&mut self, running: &mut [Running]) {
        let (then, before) = self.sampled;
        if then.elapsed() < SAMPLE_EVERY {
            return;
        }
        let processes = Processes::now();
        let own: Duration = running.iter_mut().map(|one| one.sample(&processes)).sum();
        self.sampled = (Instant::now(), usage::of_machine());
        let other = self.sampled.1.saturating_sub(before + own).div_duration_f64(self.sampled.0 - then);
        self.other_load += SMOOTHING * (other - self.other_load);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suite::times::Cost;

    fn job(name: &str, priority: Priority) -> Job {
        Job::check(name, Vec::new(), priority)
    }

    /// Two processors, and jobs of three kinds on record.
    fn crowd() -> Crowd {
        let costs = [("heavy", 100.0, 50.0), ("long", 500.0, 5.0), ("light", 10.0, 0.5)];
        let jobs = costs.map(|(name, wall_s, processor_s)| (name.to_owned(), Cost { wall_s, processor_s })).into();
        Crowd::new(Times { phases: Vec::new(), jobs }, 2, PathBuf::new())
    }

    /// The jobs that start before any has ended.
    fn started(crowd: &Crowd, names: &[&str], priority: Priority) -> Vec<String> {
        let mut waiting: Vec<Job> = names.iter().map(|name| job(name, priority)).collect();
        crowd.sort(&mut waiting);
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
    fn quiet_job_runs_alone() {
        assert_eq!(started(&crowd(), &["light", "long"], Priority::Quiet), ["long"]);
    }
}
