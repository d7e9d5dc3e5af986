//! `overlay-lab test`: every check and test, and one closing line.

use anyhow::Result;
use clap::Args;
use overlay_netns_harness::{clean, target_directory, workspace};
use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::Instant;

use crate::machine::in_ci;
use crate::programs::{self, TestRun, cargo};
use crate::{checks, instructions, packages, stages};

/// The crates whose code may not reach outside itself.
const PURE: [&str; 4] = ["overlay-wire", "overlay-routing", "overlay-dataplane", "overlay-services"];

/// The checks that have to compile the source. Each adds its arguments to cargo.
const LINTS: [(&str, Lint); 3] = [
    ("clippy", |cargo| cargo.args(["clippy", "--quiet", "--workspace", "--all-targets", "--", "-D", "warnings"])),
    ("bans in the pure crates", |cargo| {
        cargo.args(["clippy", "--quiet", "--lib"]).args(PURE.iter().flat_map(|name| ["-p", name]));
        cargo.args(["--", "-D", "clippy::disallowed_methods", "-D", "clippy::disallowed_types"])
    }),
    ("documentation", |cargo| {
        cargo.args(["doc", "--quiet", "--workspace", "--no-deps"]).env("RUSTDOCFLAGS", "-D warnings")
    }),
];

/// How much of a panic is repeated at the end.
const PANIC_LINES: usize = 12;
const PANIC_COLUMNS: usize = 300;

type Lint = fn(&mut Command) -> &mut Command;

#[derive(Debug, Args)]
pub(crate) struct Options {
    /// Leave out the tests that make clusters.
    #[arg(long)]
    no_clusters: bool,
}

/// What happened so far.
#[derive(Debug, Default)]
struct Tally {
    passed: u32,
    failed: u32,
    skipped: u32,
    failures: Vec<String>,
    /// The first panic of each test program that failed. Later ones often only follow from it.
    panics: Vec<String>,
}

impl Tally {
    fn step(&mut self, name: &str, work: impl FnOnce() -> Result<()>) {
        println!("-- {name}");
        let start = Instant::now();
        match work() {
            Ok(()) => {
                self.passed += 1;
                println!("   ok, {:.1} s", start.elapsed().as_secs_f64());
            }
            Err(error) => {
                println!("   FAILED: {error:#}");
                self.fail(name.to_owned());
            }
        }
    }

    fn fail(&mut self, name: String) {
        self.failed += 1;
        self.failures.push(name);
    }

    /// Adds what one test program did, and prints what it printed.
    fn add(&mut self, result: &TestRun) {
        println!("-- {}", result.name);
        let before = self.failed;
        for line in result.output.lines() {
            println!("{line}");
            if let Some([passed, failed, skipped]) = result_line(line) {
                self.passed += passed;
                self.failed += failed;
                self.skipped += skipped;
            } else if let Some(test) = line.strip_prefix("test ").and_then(|rest| rest.strip_suffix(" ... FAILED")) {
                self.failures.push(format!("{}: {test}", result.name));
            }
        }
        if !result.succeeded {
            self.panics.extend(first_panic(&result.output));
        }
        // A test program that crashes prints no result line.
        if !result.succeeded && self.failed == before {
            self.fail(format!("{} did not run to its end", result.name));
        }
        println!("   {}: {:.1} s", result.name, result.took.as_secs_f64());
    }

    /// Runs a group of test programs and says how long all of it took.
    fn group(&mut self, name: &str, run: impl FnOnce(&mut dyn FnMut(TestRun)) -> Result<()>) {
        let start = Instant::now();
        if let Err(error) = run(&mut |result| self.add(&result)) {
            println!("   FAILED: {error:#}");
            self.fail(name.to_owned());
        }
        println!("   {name}: {:.1} s", start.elapsed().as_secs_f64());
    }

    fn finish(mut self) -> ExitCode {
        if self.skipped > 0 {
            println!("{} skipped", self.skipped);
            if in_ci() {
                self.failed += self.skipped;
                self.failures.push("a skipped test counts as a failure here".to_owned());
            }
        }
        // Repeated here, because a log may be cut to its end.
        self.panics.iter().for_each(|panic| println!("{panic}"));
        for failure in &self.failures {
            println!("failed: {failure}");
        }
        println!("{} passed, {} failed", self.passed, self.failed);
        if self.failed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }
}

/// The whole suite.
pub(crate) fn run(options: &Options) -> Result<ExitCode> {
    let mut tally = Tally::default();
    if !options.no_clusters {
        tally.step("Debian packages", || packages::ensure(packages::TEST));
    }
    quick_checks(&mut tally);
    let mut built = None;
    tally.step("build", || {
        built = Some(programs::build()?);
        Ok(())
    });
    if let Some(built) = &built {
        tally.group("unit tests", |report| built.unit(report));
        tally
            .step("examples in the documentation", || quiet(cargo().args(["test", "--quiet", "--workspace", "--doc"])));
    }
    match built {
        Some(built) if !options.no_clusters => {
            // The system tests leave the processors idle most of the time. A build directory of their own keeps the lints from
            // holding cargo's lock against a test.
            let directory = std::path::absolute(target_directory()?)?.join("lints");
            let mut computed = Vec::new();
            let (linted, outcome) = std::thread::scope(|scope| {
                let idle = scope.spawn(|| {
                    let linted = LINTS.map(|(name, lint)| (name, quiet(lint(&mut idle_cargo(&directory)))));
                    (linted, built.computing(|result| computed.push(result)))
                });
                tally.group("system tests", |report| built.system(report));
                idle.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
            });
            linted.into_iter().for_each(|(name, result)| tally.step(name, || result));
            computed.iter().for_each(|result| tally.add(result));
            tally.step("tests that only compute", || outcome);
            tally.group("system tests that measure", |report| built.measuring(report));
        }
        Some(built) => {
            tally.group("tests that only compute", |report| built.computing(report));
            lints(&mut tally);
        }
        None => lints(&mut tally),
    }
    if !options.no_clusters {
        tally.step("nothing left behind", || {
            let left: Vec<String> =
                clean::labs().into_iter().filter(|(_, owned)| !owned).map(|(name, _)| name).collect();
            // A lab made by `up` also has no owner; it is older than this run and not a leak, but it is named.
            anyhow::ensure!(left.iter().all(|name| !name.starts_with("t")), "labs left behind: {}", left.join(" "));
            Ok(())
        });
    }
    Ok(tally.finish())
}

/// The checks that compile and read the source, without tests.
pub(crate) fn check() -> Result<ExitCode> {
    let mut tally = Tally::default();
    quick_checks(&mut tally);
    lints(&mut tally);
    Ok(tally.finish())
}

fn quick_checks(tally: &mut Tally) {
    tally.step("file sizes", checks::file_sizes);
    tally.step("directions between crates", checks::crate_directions);
    tally.step("import cycles", checks::import_cycles);
    tally.step("dependencies of the pure crates", checks::pure_dependencies);
    tally.step("figures on record", checks::figures_on_record);
    tally.step("format", || quiet(cargo().args(["fmt", "--all", "--check"])));
    tally.step("instructions of the fast path", instructions::check);
    tally.step("allocations and instructions of the packet stages", stages::check);
}

fn lints(tally: &mut Tally) {
    for (name, lint) in LINTS {
        tally.step(name, || quiet(lint(&mut cargo())));
    }
}

/// Cargo with another build directory, running only while a processor has nothing else to do.
fn idle_cargo(directory: &Path) -> Command {
    let mut command = programs::when_idle(cargo().get_program());
    command.current_dir(workspace()).env("CARGO_TARGET_DIR", directory).env("CARGO_BUILD_JOBS", "1");
    command
}

fn quiet(command: &mut Command) -> Result<()> {
    overlay_netns_harness::run(command).map(drop)
}

/// The beginning of the first panic in what a test program printed. Failures are printed in the order in which they happened.
fn first_panic(output: &str) -> Option<String> {
    let is_start = |line: &&str| line.contains(" panicked at ") || line.starts_with("Error: ");
    let lines = output.lines().skip_while(|line| !is_start(line)).take(PANIC_LINES);
    let cut = lines.map(|line| line.chars().take(PANIC_COLUMNS).collect::<String>());
    Some(cut.collect::<Vec<_>>().join("\n")).filter(|text| !text.is_empty())
}

/// Passed, failed and ignored of a line as `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
pub(crate) fn result_line(line: &str) -> Option<[u32; 3]> {
    let rest = line.strip_prefix("test result: ")?;
    let number = |word: &str| {
        let part = rest.split(['.', ';']).find(|part| part.trim_end().ends_with(word))?;
        part.split_whitespace().next()?.parse().ok()
    };
    Some([number(" passed")?, number(" failed")?, number(" ignored")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_panic_is_repeated() {
        let output =
            format!("log\nthread 'a' panicked at a.rs:1:\nwhy\n{}thread 'b' panicked at b.rs:1:", "\n".repeat(20));
        assert_eq!(first_panic(&output).unwrap().trim_end(), "thread 'a' panicked at a.rs:1:\nwhy");
        assert_eq!(first_panic("test result: ok."), None);
    }

    #[test]
    fn result_line_gives_its_counts() {
        let line = "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        assert_eq!(result_line(line), Some([12, 3, 1]));
        assert_eq!(result_line("running 3 tests"), None);
    }
}
