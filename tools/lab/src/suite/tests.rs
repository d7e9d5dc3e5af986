//! The phases and verdicts, with a real test program of Rust's own test runner.

use clap::Parser as _;
use overlay_netns_harness::run;
use std::process::Command;

use super::programs::Program;
use super::*;
use crate::checks::Target;
use crate::{Action, Arguments};

/// Tests of every outcome. Each run of a test that depends on its history adds a line to a file of its name.
const SOURCE: &str = r#"
#[path = "HARNESS/timing.rs"]
mod timing;
#[path = "HARNESS/wait.rs"]
mod wait;
use std::io::Write;
use std::time::Duration;

fn runs(name: &str) -> usize {
    writeln!(std::fs::File::options().create(true).append(true).open(name).unwrap()).unwrap();
    std::fs::read(name).unwrap().len()
}
fn take(seconds: u64) {
    timing::within("the answer", Duration::from_secs(2), Duration::from_secs(seconds));
}
/// Each poll outlasts the timeout, so only the crowd allows a third.
fn need_polls(mut left: u32) {
    let timeout = Duration::from_millis(500);
    wait::wait_for("it", timeout, || { std::thread::sleep(timeout); left -= 1; (left == 0).then_some(()) }).unwrap();
}
#[test] fn overdue_once() { need_polls(if runs("overdue_once") == 1 { 3 } else { 1 }) }
#[test] fn overdue_always() { runs("overdue_always"); need_polls(3) }
#[test] fn overdue_for_good() { runs("overdue_for_good"); need_polls(100) }
#[test] fn passes() { take(1) }
#[test] fn fails() { println!("    indented"); assert!(runs("fails") > 1, "only the first time") }
#[test] fn fails_after_a_miss() { take(3); assert!(runs("fails_after_a_miss") > 1) }
#[test] fn skips() { eprintln!("SKIPPED: no network") }
#[test] fn skips_too() { eprintln!("SKIPPED: no network") }
#[test] #[ignore = "needs the lab"] fn ignored() { runs("ignored"); }
#[test] fn late_once() { take(if runs("late_once") == 1 { 3 } else { 1 }) }
#[test] fn late_always() { runs("late_always"); take(3) }
#[test] fn quiet_passes() { if timing::is_quiet("it floods") { runs("quiet_passes"); } }
#[test] fn quiet_late() { if timing::is_quiet("it floods") { runs("quiet_late"); take(3) } }
#[test] fn crashes() { std::process::abort() }
"#;

/// A test program in a directory of its own.
struct Sample {
    directory: tempfile::TempDir,
    program: Program,
    built: Built,
}

impl Sample {
    fn new() -> Sample {
        let directory = tempfile::tempdir().unwrap();
        let (home, file) = (directory.path().join("sample"), directory.path().join("program"));
        let src_path = directory.path().join("all.rs");
        let harness = workspace().join("netns-harness/src");
        std::fs::create_dir(&home).unwrap();
        std::fs::write(&src_path, SOURCE.replace("HARNESS", harness.to_str().unwrap())).unwrap();
        run(Command::new("rustc").args(["--edition=2024", "--test", "-o"]).arg(&file).arg(&src_path)).unwrap();
        let built = Built { files: [(src_path.clone(), file)].into(), directory: None };
        let target = Target { name: "all".to_owned(), kind: vec!["test".to_owned()], test: true, src_path };
        Sample { directory, program: Program { home, target, module: None }, built }
    }

    /// Takes the tests with one of these words in their name through both phases.
    fn run(&self, words: &str) -> Tally {
        self.run_with(&format!("::{}", words.replace(' ', " ::")), words, "", Reach::NoLab("no rights"))
    }

    /// The same with a command line, a table of sizes and rights.
    fn run_with(&self, arguments: &str, words: &str, sizes: &str, reach: Reach) -> Tally {
        let line = format!("lab test {arguments}");
        let Action::Test(options) = Arguments::parse_from(line.split_whitespace()).action else { panic!("{line}") };
        let choice = Choice { program: self.program.clone(), filters: words.split(' ').map(str::to_owned).collect() };
        let request = Request { options: &options, chosen: vec![choice], sizes: Sizes::parse(sizes).unwrap() };

        let crowd = Crowd::new(Times::default(), 2, self.directory.path().to_owned());
        let mut suite = Suite { crowd, tally: Tally::new(options.time_limits()), times: Times::default() };
        let mut jobs = suite.plan(&request, &self.built, reach).unwrap();
        jobs.retain(|job| job.tests.is_some());
        let names: Vec<String> = jobs.iter().map(|job| job.name.clone()).collect();
        let postponed = suite.crowd(jobs).unwrap();
        suite.quiet(postponed, &self.built).unwrap();
        assert!(names.iter().all(|name| suite.times.jobs.contains_key(name)));
        suite.tally
    }

    fn runs(&self, test: &str) -> usize {
        std::fs::read(self.program.home.join(test)).unwrap().len()
    }
}

#[test]
fn skipped_tests_are_counted_with_their_reasons_and_fail_in_ci() {
    let tally = Sample::new().run("passes skips ignored");
    let closing = |skips| tally.summary(skips).lines().last().unwrap().to_owned();
    assert_eq!(closing(Skips::Allowed), "2 passed, 0 failed, 3 skipped (2: no network; 1: no rights)");
    assert_eq!(closing(Skips::Fail), "2 passed, 3 failed, 0 skipped");
    assert!(tally.has_passed(Skips::Allowed) && !tally.has_passed(Skips::Fail));
}

#[test]
fn time_limit_is_measured_twice_at_most_and_every_miss_is_shown() {
    let sample = Sample::new();
    let summary = sample.run("late quiet").summary(Skips::Allowed);
    assert_eq!(["late_once", "late_always", "quiet_passes", "quiet_late"].map(|test| sample.runs(test)), [2, 2, 1, 2]);
    let starts: Vec<&str> = summary.lines().map(|line| line.split(": the answer took 3").next().unwrap()).collect();
    let expected = [
        "measured again: sample/all: late_always",
        "measured again: sample/all: late_once",
        "measured again: sample/all: quiet_late",
        "failed: sample/all: late_always",
        "failed: sample/all: quiet_late",
        "left out: the lints and all other tests: cargo lab test --all",
        "2 passed, 2 failed, 0 skipped",
    ];
    assert_eq!(starts, expected);
}

#[test]
fn failed_assertion_is_never_tried_again_and_a_crash_fails() {
    let sample = Sample::new();
    let summary = sample.run("fails").summary(Skips::Allowed);
    assert_eq!(["fails", "fails_after_a_miss"].map(|test| sample.runs(test)), [1, 1]);
    assert!(
        summary.contains("failed: sample/all: fails\n") && summary.ends_with("0 passed, 2 failed, 0 skipped\n"),
        "{summary}"
    );
    assert!(sample.run("crashes").summary(Skips::Allowed).contains("failed: sample/all did not run to its end"));
    assert!(sample.run("nothing").is_empty());
}

#[test]
fn wait_that_ends_late_in_the_crowd_must_meet_its_timeout_alone() {
    let sample = Sample::new();
    let summary = sample.run("overdue").summary(Skips::Allowed);
    assert_eq!(["overdue_once", "overdue_always", "overdue_for_good"].map(|test| sample.runs(test)), [2, 2, 1]);
    assert!(summary.contains("measured again: sample/all: overdue_once: waited"), "{summary}");
    assert!(summary.ends_with("1 passed, 2 failed, 0 skipped\n"), "{summary}");
}

#[test]
fn each_size_includes_the_smaller_and_says_how_to_run_the_rest() {
    let sample = Sample::new();
    let sizes = "[gate]\nsample/all::ignored\n[area]\nsample/all::quiet_passes";
    let [tour, gate, all] = ["", "--gate", "--all"]
        .map(|size| sample.run_with(size, "passes ignored", sizes, Reach::Everything).summary(Skips::Fail));
    assert!(tour.contains(".ci/run") && tour.contains("--area") && tour.contains("\n1 passed, 0 failed"), "{tour}");
    assert!(!gate.contains(".ci/run") && gate.contains("--area") && gate.contains("\n2 passed, 0 failed"), "{gate}");
    assert!(!all.contains("--area") && all.contains("\n3 passed, 0 failed"), "{all}");
    assert_eq!(["ignored", "quiet_passes"].map(|test| sample.runs(test)), [2, 1]);
}

#[test]
fn tour_shows_a_missed_time_limit_and_fails_only_on_behaviour() {
    let sample = Sample::new();
    let summary = sample.run_with("", "late_always fails_after", "", Reach::Everything).summary(Skips::Fail);
    assert!(summary.starts_with("late, not judged: sample/all: late_always"), "{summary}");
    assert!(summary.ends_with("1 passed, 1 failed, 0 skipped\n"), "{summary}");
}

#[test]
fn user_namespace_skips_only_tests_that_need_root() {
    let sample = Sample::new();
    let run = |sizes| sample.run_with("", "ignored", sizes, Reach::UserNamespace(Size::Tour));
    assert!(run("").has_passed(Skips::Fail));
    assert!(run("[root]\nsample/all::ignored").summary(Skips::Allowed).contains("0 failed, 1 skipped"));
    assert_eq!(sample.runs("ignored"), 1);
}
