//! `overlay-lab test`: the checks and the tests, and one closing line.
//!
//! A run has three phases. The *build* compiles and downloads. In the *crowd*, all tests run side by side. In the *quiet phase*, the
//! tests that asked for it or missed a time limit run one at a time. A failed assertion is never tried again.

mod crowd;
mod downloads;
mod job;
mod lints;
mod programs;
mod report;
mod selection;
mod tally;
#[cfg(test)]
mod tests;
mod times;
mod usage;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use overlay_netns_harness::{ProcessorShare, clean, target_directory, workspace};
use std::collections::VecDeque;
use std::fs::{File, TryLockError};
use std::process::ExitCode;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use self::crowd::Crowd;
use self::job::{Job, Priority, Tests};
use self::programs::{Built, Kind, Program};
pub(crate) use self::report::result_line;
use self::tally::{Postponed, Skips, Tally};
use self::times::{Cost, RECORD, Times};
use crate::machine::in_ci;
use crate::{checks, packages};

#[derive(Debug, Args)]
#[command(group = clap::ArgGroup::new("some").args(["names", "changed"]).multiple(true))]
pub(crate) struct Options {
    /// Run only these: a system test (`policy`), a crate (`daemon`) or one program (`cli/golden`). Add `::WORD` for the tests whose
    /// name contains it.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Run the quick checks and the tests closest to the files changed since this commit. The default is what is not pushed yet.
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, require_equals = true)]
    changed: Option<Option<String>>,
    /// Run the chosen tests this many times.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "some", value_parser = clap::value_parser!(u16).range(1..))]
    repeat: u16,
    /// Keep every processor busy while the chosen tests run.
    #[arg(long, requires = "some")]
    load: bool,
    /// Leave out the tests that make clusters.
    #[arg(long)]
    no_clusters: bool,
    /// Print the test programs that would run, with their times on record.
    #[arg(long)]
    list: bool,
    /// If the whole suite passes, make its times the record by which later runs are scheduled.
    #[arg(long, conflicts_with_all = ["some", "no_clusters", "list"])]
    write: bool,
}

impl Options {
    fn is_whole(&self) -> bool {
        self.names.is_empty() && self.changed.is_none()
    }

    fn choose(&self) -> Result<Vec<Tests>> {
        let crates = checks::crates()?;
        let programs = Program::all(&crates);
        let mut names = self.names.clone();
        if let Some(since) = &self.changed {
            names.extend(selection::affected(&crates, &selection::changed_files(since.as_deref())?));
        }
        let mut chosen =
            if self.is_whole() { selection::everything(&programs) } else { selection::named(&programs, &names)? };
        chosen.retain(|tests| !(self.no_clusters && tests.program.kind() == Kind::Cluster));
        Ok(chosen)
    }
}

/// Runs the suite, or a part of it.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let (chosen, record) = (options.choose()?, Times::on_record()?);
    if options.list {
        print!("{}", record.table_of(chosen.iter().map(Tests::name)));
        return Ok(ExitCode::SUCCESS);
    }
    let _alone = lock_logs()?;
    let (mut suite, labs_before) = (Suite::new(record)?, clean::labs());
    let mut jobs = if options.is_whole() { lints::compiling(lints::are_in_the_build())? } else { Vec::new() };
    if let Some(built) = suite.phase("build", |suite| suite.build(options, &chosen)) {
        for tests in chosen.iter().cycle().take(chosen.len() * usize::from(options.repeat)) {
            let is_background = options.is_whole() && tests.program.kind() == Kind::Computing;
            let priority = if is_background { Priority::Idle } else { Priority::Normal };
            jobs.push(Job::tests(tests.clone(), &built, priority)?);
        }
        let spinners = if options.load { processors() } else { 0 };
        let postponed = suite.phase("crowd", |suite| beside_spinners(spinners, || suite.crowd(jobs)))?;
        suite.phase("quiet", |suite| suite.quiet(postponed, &built))?;
    }
    ensure!(!suite.tally.is_empty(), "no test has such a name\nnext: `cargo lab help test` explains the names");
    // Tests name their labs `t…`. A lab with a living owner belongs to another run.
    let is_left =
        |lab: &(String, bool)| lab.0.starts_with('t') && !lab.1 && !labs_before.iter().any(|it| it.0 == lab.0);
    let left: Vec<String> = clean::labs().into_iter().filter(is_left).map(|(name, _)| name).collect();
    if !left.is_empty() {
        let error = anyhow::anyhow!("these labs were left: {}\nnext: cargo lab clean", left.join(" "));
        suite.tally.check("nothing left behind", Err(error));
    }
    if options.is_whole() {
        println!("\n{}", suite.times.tables());
        suite.times.write(&suite.crowd.logs().join("times.json"))?;
    }
    if options.write && suite.tally.has_passed(Skips::Fail) {
        suite.times.write(&workspace().join(RECORD))?;
    }
    Ok(suite.finish())
}

/// Runs the checks that read and compile the source, without tests.
pub(crate) fn check() -> Result<ExitCode> {
    let _alone = lock_logs()?;
    let mut suite = Suite::new(Times::on_record()?)?;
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
    times: Times,
}

impl Suite {
    fn new(record: Times) -> Result<Suite> {
        let logs = target_directory()?.join("test-logs");
        if logs.exists() {
            std::fs::remove_dir_all(&logs).with_context(|| format!("removing {}", logs.display()))?;
        }
        std::fs::create_dir_all(&logs).with_context(|| format!("making {}", logs.display()))?;
        ProcessorShare::remove_abandoned();
        if packages::is_root()
            && let Err(error) = ProcessorShare::new(1.0)
        {
            println!("note: a busy test can starve the others, because they get no cgroups of their own: {error:#}");
        }
        Ok(Suite { crowd: Crowd::new(record, processors(), logs), tally: Tally::default(), times: Times::default() })
    }

    fn phase<T>(&mut self, name: &str, work: impl FnOnce(&mut Suite) -> T) -> T {
        let (start, before) = (Instant::now(), usage::of_machine());
        let outcome = work(self);
        self.times.phases.push((name.to_owned(), Cost::new(start.elapsed(), usage::of_machine() - before)));
        outcome
    }

    /// Compiles the tests, and meanwhile fetches what they need and makes the quick checks.
    fn build(&mut self, options: &Options, chosen: &[Tests]) -> Option<Built> {
        println!("-- building {} test programs", chosen.iter().filter(|tests| !tests.is_in_kernel).count());
        let programs: Vec<&Program> = chosen.iter().map(|tests| &tests.program).collect();
        let built = std::thread::scope(|scope| {
            let build = scope.spawn(|| if options.is_whole() { Built::everything() } else { Built::only(&programs) });
            // Without root the cluster tests skip themselves.
            let can_install = packages::is_root() && programs.iter().any(|one| one.kind() == Kind::Cluster);
            if can_install {
                // A single test installs the further packages that it needs.
                let needs = if options.is_whole() { packages::TEST } else { packages::DEMO };
                downloads::show_failure("Debian packages", packages::provide(needs));
            }
            if options.names.is_empty() {
                self.quick_checks();
            }
            if can_install {
                downloads::fetch(chosen);
            }
            build.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        built.map_err(|error| self.tally.check("build", Err(error))).ok()
    }

    fn quick_checks(&mut self) {
        lints::QUICK.into_iter().for_each(|(name, check)| self.tally.check(name, check()));
    }

    /// Runs jobs side by side, and returns the tests that they leave for the quiet phase.
    fn crowd(&mut self, jobs: Vec<Job>) -> Result<Vec<Postponed>> {
        println!("-- running; the output is in {}", self.crowd.logs().display());
        let mut postponed = Vec::new();
        self.crowd.run(jobs, |finished| {
            self.times.jobs.insert(finished.job.name.clone(), finished.cost);
            postponed.extend(self.tally.add(&finished, &[]));
        })?;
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
            self.crowd.run(vec![job], |finished| waiting.extend(self.tally.add(&finished, &missed)))?;
        }
        Ok(())
    }

    fn finish(&self) -> ExitCode {
        let skips = if in_ci() { Skips::Fail } else { Skips::Allowed };
        print!("{}", self.tally.summary(skips));
        if self.tally.has_passed(skips) { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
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
