//! The phases and verdicts, with a real test program of Rust's own test runner.

use overlay_netns_harness::run;
use std::process::Command;

use super::*;
use crate::checks::Target;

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
#[test] #[ignore = "not yet"] fn ignored() {}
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
        Sample { directory, program: Program { home, target }, built }
    }

    /// Takes the tests with one of these words in their name through both phases.
    fn run(&self, words: &str) -> Tally {
        let crowd = Crowd::new(Times::default(), 2, self.directory.path().to_owned());
        let mut suite = Suite { crowd, tally: Tally::default(), times: Times::default() };
        let filters = words.split(' ').map(str::to_owned).collect();
        let tests = Tests { program: self.program.clone(), filters, is_in_kernel: false };
        let postponed = suite.crowd(vec![Job::tests(tests, &self.built, Priority::Normal).unwrap()]).unwrap();
        suite.quiet(postponed, &self.built).unwrap();
        assert!(suite.times.jobs.contains_key("sample/all"));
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
    assert_eq!(closing(Skips::Allowed), "2 passed, 0 failed, 3 skipped (2: no network; 1: not yet)");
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
