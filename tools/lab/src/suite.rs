//! `overlay-lab test`: the checks and the tests, and one closing line.
//!
//! A run has three phases. The *build* compiles, downloads and packs. In the *crowd*, all tests run side by side. In the *quiet phase*, the
//! tests that asked for it or were too late to be judged run one at a time. A failed assertion is never tried again.

mod crowd;
mod downloads;
mod fingerprints;
mod job;
mod journal;
mod lints;
mod options;
mod plan;
mod programs;
mod report;
mod request;
mod selection;
mod sizes;
mod tally;
#[cfg(test)]
mod tests;
mod times;
pub(crate) mod usage;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_lab::machine::in_ci;
use overlay_lab::rights::Rights;
use overlay_lab::{packages, signals};
use overlay_netns_harness::{
    Binaries, ProcessorShare, clean, interrupt, older, run_files, target_directory, timing, workspace,
};
use overlay_packaging::progress::minutes;
use std::collections::VecDeque;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use self::crowd::Crowd;
use self::downloads::Downloads;
use self::fingerprints::Fingerprints;
use self::job::{Finished, Job, Priority, Progress, Setting, Tests, Variable};
use self::journal::{Entry, Journal};
pub(crate) use self::options::Options;
use self::plan::{Case, Plan, Reach};
use self::programs::{Built, Kind};
use self::report::Verdict;
use self::request::Request;
use self::sizes::{Size, Sizes};
use self::tally::{Postponed, Skips, Tally, TimeLimits};
use self::times::{Cost, RECORD, Times};
use crate::dist::sample;

/// The shortest time between two lines that say how many programs are left.
const PROGRESS_EVERY: Duration = Duration::from_secs(30);

/// Runs the suite, or a part of it.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let request = Request { options, chosen: options.choose()?, sizes: Sizes::load()? };
    if options.list {
        return request.list();
    }
    let _alone = lock_logs()?;
    let mut suite = Suite::new(options.time_limits())?;
    let (rights, reach) = suite.find_rights(options)?;

    let prepared = signals::interruptibly(|| suite.phase("build", |suite| suite.prepare(&request, reach)))?;
    let Some((built, jobs)) = prepared else { return Ok(suite.finish()) };

    rights.take()?;
    if options.resume {
        remove_abandoned_labs();
    }
    let labs_before = clean::labs();
    let _watch = clean::on_interrupt_remove({
        let labs_before = labs_before.clone();
        move || abandoned_labs(&labs_before)
    });
    let spinners = if options.load { processors() } else { 0 };
    let postponed = suite.phase("crowd", |suite| beside_spinners(spinners, || suite.crowd(jobs)))?;
    suite.phase("quiet", |suite| suite.quiet(postponed, &built))?;

    ensure!(!suite.tally.is_empty(), "no test has such a name\nnext: `cargo lab help test` explains the names");
    let left = abandoned_labs(&labs_before);
    if !left.is_empty() {
        let error = anyhow::anyhow!("these labs were left: {}\nnext: cargo lab clean", left.join(" "));
        suite.tally.check("nothing left behind", Err(error));
    }
    suite.times.write(&suite.crowd.logs().join("times.json"))?;
    if options.is_whole() {
        println!("\n{}", suite.times.tables());
    }
    if options.write {
        suite.times.write(&workspace().join(RECORD))?;
    }
    Ok(suite.finish())
}

/// The labs that tests have left since an earlier look. Tests name theirs `t…PID`, and one with a living owner belongs to another run.
fn abandoned_labs(before: &[(String, bool)]) -> Vec<String> {
    let unowned = clean::labs().into_iter().filter(|(_, is_owned)| !is_owned).map(|(name, _)| name);
    let is_of_a_test = |name: &str| name.starts_with('t') && name.ends_with(|last: char| last.is_ascii_digit());
    unowned.filter(|name| is_of_a_test(name) && !before.iter().any(|(known, _)| known == name)).collect()
}

/// Removes the labs of a run that was killed, whose daemons would take the processors from this one.
fn remove_abandoned_labs() {
    for lab in abandoned_labs(&[]) {
        println!("removing the lab {lab}, which a killed run has left");
        if let Err(error) = clean::lab(&lab) {
            println!("{error:#}");
        }
    }
}

/// Runs the checks that read and compile the source, without tests.
pub(crate) fn check() -> Result<ExitCode> {
    let _alone = lock_logs()?;
    signals::clean_on_interrupt();
    let mut suite = Suite::new(TimeLimits::Judged)?;
    suite.quick_checks();
    suite.crowd(lints::compiling(false)?)?;
    Ok(suite.finish())
}

/// Refuses a second run in this build directory while the file is open. Each run begins by removing the logs of the last.
fn lock_logs() -> Result<File> {
    let path = target_directory()?.join("test-logs.lock");
    let file = File::create(&path).with_context(|| format!("making {}", path.display()))?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            bail!("another `cargo lab test` or `check` is running in this build directory\nnext: wait until it ends")
        }
        Err(TryLockError::Error(error)) => Err(error).with_context(|| format!("locking {}", path.display())),
    }
}

struct Suite {
    crowd: Crowd,
    tally: Tally,
    /// The times of this run, and those of the repository's record.
    times: Times,
    record: Times,
    journal: Journal,
    fingerprints: Fingerprints,
    /// The variables that every test gets.
    variables: Vec<Variable>,
}

impl Suite {
    fn new(time_limits: TimeLimits) -> Result<Suite> {
        ProcessorShare::remove_abandoned();
        if packages::is_root()
            && let Err(error) = ProcessorShare::new(1.0)
        {
            println!("note: a busy test can starve the others, because they get no cgroups of their own: {error:#}");
        }
        Suite::in_directory(&target_directory()?, time_limits)
    }

    fn in_directory(target: &Path, time_limits: TimeLimits) -> Result<Suite> {
        let is_judged = time_limits == TimeLimits::Judged;
        Ok(Suite {
            crowd: Crowd::new(processors(), emptied(target.join("test-logs"))?),
            tally: Tally::new(time_limits),
            times: Times::default(),
            record: Times::on_record()?,
            journal: Journal::open(&target.join(journal::FILE))?,
            fingerprints: Fingerprints::default(),
            variables: Vec::from_iter(is_judged.then(|| (timing::JUDGED, "1".into()))),
        })
    }

    fn phase<T>(&mut self, name: &str, work: impl FnOnce(&mut Suite) -> T) -> T {
        let (start, before) = (Instant::now(), usage::of_machine());
        let outcome = work(self);
        self.times.phases.push((name.to_owned(), Cost::new(start.elapsed(), usage::of_machine() - before)));
        outcome
    }

    /// Looks at the machine, and says at once if it rules tests out.
    fn find_rights(&mut self, options: &Options) -> Result<(Rights, Reach)> {
        if options.no_clusters {
            return Ok((Rights::Own, Reach::NoLab("--no-clusters")));
        }
        match signals::interruptibly(Rights::find)? {
            Ok(rights) if rights.are_full() => Ok((rights, Reach::Everything)),
            Ok(rights) => {
                println!("note: the tests run in a user namespace, and those that need real root are skipped");
                Ok((rights, Reach::UserNamespace(options.size_without_root())))
            }
            Err(obstacle) => {
                println!("note: tests with real daemons are skipped, because {obstacle}");
                self.tally.obstacle = Some(obstacle.to_string());
                Ok((Rights::Own, Reach::NoLab(obstacle.summary())))
            }
        }
    }

    /// Makes everything that the tests need, and returns the jobs of the crowd. There are none if the build has failed.
    fn prepare(&mut self, request: &Request<'_>, reach: Reach) -> Result<Option<(Built, Vec<Job>)>> {
        let mut downloads = Downloads::new(&request.sizes, request.options.size());
        let Some(built) = self.build(request, reach, &mut downloads) else { return Ok(None) };
        if request.options.has_lints() {
            downloads::check(&Case::list(&request.chosen, &built, &request.sizes)?)?;
        }
        let jobs = self.plan(request, &built, reach)?;

        let in_lab = jobs.iter().filter_map(|job| job.tests.as_ref()).filter(|tests| tests.setting != Setting::Plain);
        let tests: Vec<String> = in_lab.flat_map(Tests::full_names).collect();
        downloads.fetch_for_tests(&tests);
        self.variables.push((older::PROVIDED, downloads.older_releases().join(" ").into()));

        let files = emptied(std::path::absolute(target_directory()?.join("test-files"))?)?;
        let needs_packages = tests.iter().any(|test| sample::USERS.iter().any(|user| test.starts_with(user)));
        if let Some(directory) = built.directory.clone().filter(|_| needs_packages) {
            let wanted =
                if request.options.size() == Size::All { sample::Files::All } else { sample::Files::OfTheGate };
            let packed = sample::assemble(Binaries::at(directory), wanted, &files.join(run_files::PACKAGES));
            self.tally.check("packages", packed);
        }
        self.variables.push((run_files::VARIABLE, files.into()));
        Ok(Some((built, jobs)))
    }

    /// Compiles the tests, and meanwhile fetches what they need and makes the quick checks.
    fn build(&mut self, request: &Request<'_>, reach: Reach, downloads: &mut Downloads<'_>) -> Option<Built> {
        println!("-- building the tests; the first build is the longest part of a run");
        let Request { options, chosen, .. } = request;
        let has_clusters = chosen.iter().any(|choice| choice.program.kind() == Kind::Cluster);
        let provided_size = match reach {
            Reach::Everything if has_clusters => Some(options.size()),
            Reach::UserNamespace(_) if has_clusters => Some(Size::Tour),
            _ => None,
        };

        let built = std::thread::scope(|scope| {
            let build = scope.spawn(|| request.compile());
            if let Some(size) = provided_size {
                downloads::show_failure("Debian packages", packages::provide(&options.packages(size)));
            }
            if options.has_quick_checks() {
                self.quick_checks();
            }
            if reach == Reach::Everything {
                downloads.fetch_for_programs(chosen);
            }
            build.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        interrupt::hold_if_interrupted();
        built.map_err(|error| self.tally.check("build", Err(error))).ok()
    }

    /// Returns the jobs of the crowd, and notes the tests that will not run.
    fn plan(&mut self, request: &Request<'_>, built: &Built, reach: Reach) -> Result<Vec<Job>> {
        let options = request.options;
        let plan = Plan::new(request.cases(built)?, options.size(), reach);
        self.tally.left_out = [plan.left_out(), options.left_out()].concat();
        for (name, reason) in plan.skipped {
            self.tally.skip(name, reason);
        }

        self.fingerprints = Fingerprints::take(built)?;

        let mut jobs = if options.has_lints() { lints::compiling(lints::are_in_the_build())? } else { Vec::new() };
        jobs.iter_mut().for_each(|check| check.expected = self.record.of(&check.name));
        // In a shorter run, tests that wait for idle time would end long after all others.
        let is_long = options.is_whole() && options.size() == Size::All;
        for mut tests in plan.runs {
            if options.resume {
                self.drop_passed(&mut tests);
            }
            if tests.names.is_empty() {
                continue;
            }

            let is_background = is_long && tests.program.kind() == Kind::Computing;
            let expected = self.journal.cost_of(&tests.full_names()).unwrap_or_else(|| self.record.of(&tests.name()));
            let mut job = Job::tests(tests, built, if is_background { Priority::Idle } else { Priority::Normal })?;
            job.expected = expected;
            jobs.extend(std::iter::repeat_n(job, options.repeat.into()));
        }
        Ok(jobs)
    }

    /// Counts the tests that have passed with the same programs, and takes them out.
    fn drop_passed(&mut self, tests: &mut Tests) {
        let fingerprint = self.fingerprints.of(&tests.program);
        for test in std::mem::take(&mut tests.names) {
            match self.journal.verdict(&tests.full_name(&test), fingerprint) {
                Some(verdict) if self.tally.accepts(verdict) => self.tally.resume(),
                _ => tests.names.push(test),
            }
        }
    }

    fn quick_checks(&mut self) {
        lints::QUICK.into_iter().for_each(|(name, check)| self.tally.check(name, check()));
    }

    /// Runs jobs side by side, and returns the tests that they leave for the quiet phase.
    fn crowd(&mut self, jobs: Vec<Job>) -> Result<Vec<Postponed>> {
        println!("-- running; the output is in {}", self.crowd.logs().display());
        let began = Instant::now();
        let mut last_told = began;
        let all = jobs.len();
        let mut left = all;

        let mut postponed = Vec::new();
        let mut costs = Vec::new();
        self.run_jobs(jobs, |tally, finished| {
            costs.push((finished.job.name.clone(), finished.cost));
            postponed.extend(tally.add(finished, &[]));

            left -= 1;
            if left > 0 && last_told.elapsed() >= PROGRESS_EVERY {
                println!("-- {left} of {all} programs left after {}", minutes(began.elapsed()));
                last_told = Instant::now();
            }
        })?;
        self.times.jobs.extend(costs);
        Ok(postponed)
    }

    /// Runs tests one at a time. A time limit is measured twice at most, counting the crowd.
    fn quiet(&mut self, postponed: Vec<Postponed>, built: &Built) -> Result<()> {
        if !postponed.is_empty() {
            println!("-- quiet phase");
        }
        let mut waiting = VecDeque::from(postponed);
        while let Some(Postponed { tests, missed }) = waiting.pop_front() {
            let job = Job::tests(tests, built, Priority::Quiet)?;
            self.run_jobs(vec![job], |tally, finished| waiting.extend(tally.add(finished, &missed)))?;
        }
        Ok(())
    }

    /// Runs jobs, writes each test into the journal as it ends, and has `count` judge each job.
    fn run_jobs(&mut self, mut jobs: Vec<Job>, mut count: impl FnMut(&mut Tally, &Finished)) -> Result<()> {
        jobs.iter_mut().for_each(|job| job.variables.extend(self.variables.iter().cloned()));
        self.crowd.run(jobs, |progress| match progress {
            Progress::Test(tests, outcome, cost) => {
                let test = tests.full_name(&outcome.test);
                if outcome.verdict == Verdict::Failed {
                    println!("-- {test} has failed");
                }
                let fingerprint = self.fingerprints.of(&tests.program);
                self.journal.add(Entry { test, verdict: outcome.verdict, cost, fingerprint })
            }
            Progress::Job(finished) => {
                count(&mut self.tally, finished);
                // A shared lab is judged when its program exits, and any of the tests may have caused what is found then.
                let suspects = finished.job.tests.iter().filter(|_| finished.has_failed_outside_tests());
                suspects.flat_map(Tests::full_names).try_for_each(|test| self.journal.retract(&test))
            }
        })
    }

    fn finish(&self) -> ExitCode {
        let skips = if in_ci() { Skips::Fail } else { Skips::Allowed };
        print!("{}", self.tally.summary(skips));
        if self.tally.has_passed(skips) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// Makes a directory anew.
fn emptied(directory: PathBuf) -> Result<PathBuf> {
    if directory.exists() {
        std::fs::remove_dir_all(&directory).with_context(|| format!("removing {}", directory.display()))?;
    }
    std::fs::create_dir_all(&directory).with_context(|| format!("making {}", directory.display()))?;
    Ok(directory)
}

fn processors() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Does the work while this many threads compute without a pause.
fn beside_spinners<T>(count: usize, work: impl FnOnce() -> T) -> T {
    static IS_SPINNING: AtomicBool = AtomicBool::new(false);
    IS_SPINNING.store(true, Ordering::Relaxed);
    for _ in 0..count {
        std::thread::spawn(|| while std::hint::black_box(IS_SPINNING.load(Ordering::Relaxed)) {});
    }
    let outcome = work();
    IS_SPINNING.store(false, Ordering::Relaxed);
    outcome
}
