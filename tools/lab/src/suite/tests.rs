//! The phases and verdicts, with a real test program of Rust's own test runner.

use clap::Parser as _;
use overlay_netns_harness::run;
use std::io::Write as _;
use std::process::Command;
use std::sync::OnceLock;

use super::programs::Program;
use super::selection::Choice;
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
/// Each poll outlasts the timeout, so only a patient wait allows a third.
fn need_polls(mut left: u32) {
    let timeout = Duration::from_millis(200);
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
#[test] fn cut_short_once() { if runs("cut_short_once") == 1 { timing::late("a slow step") } }
#[test] fn cut_short_always() { runs("cut_short_always"); timing::late("a slow step") }
#[test] fn first() { runs("first"); }
#[test] fn product() { std::fs::write("product", std::env::var("OVERLAY_BIN_DIR").unwrap()).unwrap() }
/// It passes only once the journal has the test before it.
#[test] fn second() {
    let has_first = || std::fs::read_to_string("../test-journal.jsonl").unwrap().contains("::first").then_some(());
    wait::wait_for("the journal", Duration::from_secs(3), has_first).unwrap();
}
#[test] fn spoils_the_exit() {
    unsafe extern "C" { fn atexit(hook: extern "C" fn()) -> i32; }
    extern "C" fn hook() { std::process::abort() }
    if runs("spoils_the_exit") == 1 { unsafe { atexit(hook) }; }
}
#[test] fn crashes() { std::process::abort() }
"#;

/// A test program in a directory of its own.
struct Sample {
    directory: tempfile::TempDir,
    program: Program,
    built: Built,
}

/// The program of [`SOURCE`].
fn compiled() -> &'static [u8] {
    static PROGRAM: OnceLock<Vec<u8>> = OnceLock::new();
    PROGRAM.get_or_init(|| {
        let directory = tempfile::tempdir().unwrap();
        let harness = workspace().join("netns-harness/src");
        std::fs::write(directory.path().join("all.rs"), SOURCE.replace("HARNESS", harness.to_str().unwrap())).unwrap();
        run(Command::new("rustc").args(["--edition=2024", "--test", "all.rs"]).current_dir(&directory)).unwrap();
        std::fs::read(directory.path().join("all")).unwrap()
    })
}

impl Sample {
    fn new() -> Sample {
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path().join("sample");
        let sources = directory.path().join("sources");
        let file = directory.path().join("debug/deps/program");
        for place in [&home, &sources, &file.with_file_name("")] {
            std::fs::create_dir_all(place).unwrap();
        }
        // Written by a child, because a file that this process has open for writing cannot be started by its other threads.
        let mut write = Command::new("sh");
        write.args(["-ec", r#"cat >"$0"; chmod +x "$0""#]).arg(&file).stdin(std::process::Stdio::piped());
        let mut writer = write.spawn().unwrap();
        writer.stdin.take().unwrap().write_all(compiled()).unwrap();
        assert!(writer.wait().unwrap().success());

        let src_path = sources.join("all.rs");
        let built = Built { files: [(src_path.clone(), file)].into(), directory: None };
        let target = Target { name: "all".to_owned(), kind: vec!["test".to_owned()], test: true, src_path };
        Sample { directory, program: Program { home, target, module: None }, built }
    }

    /// Takes the tests with one of these words in their name through both phases.
    fn run(&self, words: &str) -> Tally {
        self.run_as("", words)
    }

    /// The same with an option.
    fn run_as(&self, option: &str, words: &str) -> Tally {
        self.run_with(&format!("{option} sample"), words, "", Reach::NoLab("no rights"))
    }

    /// The same with a command line, a table of sizes and rights.
    fn run_with(&self, arguments: &str, words: &str, sizes: &str, reach: Reach) -> Tally {
        let line = format!("lab test {arguments}");
        let Action::Test(options) = Arguments::parse_from(line.split_whitespace()).action else { panic!("{line}") };
        let choice = Choice { program: self.program.clone(), filters: words.split(' ').map(str::to_owned).collect() };
        let request = Request { options: &options, chosen: vec![choice], sizes: Sizes::parse(sizes).unwrap() };

        let mut suite = Suite::in_directory(self.directory.path(), options.time_limits()).unwrap();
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
    let summary = sample.run_as("--timing", "late quiet").summary(Skips::Allowed);
    assert_eq!(["late_once", "late_always", "quiet_passes", "quiet_late"].map(|test| sample.runs(test)), [2, 2, 1, 2]);
    let mut starts: Vec<&str> = summary.lines().map(|line| line.split(": the answer took 3").next().unwrap()).collect();
    starts.sort_unstable();
    let expected = [
        "2 passed, 2 failed, 0 skipped",
        "failed: sample/all::late_always",
        "failed: sample/all::quiet_late",
        "left out: the lints and all other tests: cargo lab test --all",
        "run again alone: sample/all::late_always",
        "run again alone: sample/all::late_once",
        "run again alone: sample/all::quiet_late",
    ];
    assert_eq!(starts, expected);
}

#[test]
fn failed_assertion_is_never_tried_again_and_a_crash_fails() {
    let sample = Sample::new();
    let summary = sample.run("fails").summary(Skips::Allowed);
    assert_eq!(["fails", "fails_after_a_miss"].map(|test| sample.runs(test)), [1, 1]);
    assert!(
        summary.contains("failed: sample/all::fails\n") && summary.ends_with("0 passed, 2 failed, 0 skipped\n"),
        "{summary}"
    );
    assert!(sample.run("crashes").summary(Skips::Allowed).contains("failed: sample/all did not run to its end"));
    assert!(sample.run("nothing").is_empty());
}

#[test]
fn wait_that_ends_late_in_the_crowd_must_meet_its_timeout_alone() {
    let sample = Sample::new();
    let summary = sample.run_as("--timing", "overdue").summary(Skips::Allowed);
    assert_eq!(["overdue_once", "overdue_always", "overdue_for_good"].map(|test| sample.runs(test)), [2, 2, 1]);
    assert!(summary.contains("run again alone: sample/all::overdue_once: waited"), "{summary}");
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
    assert!(summary.starts_with("late, not judged: sample/all::late_always"), "{summary}");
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

#[test]
fn without_timing_a_miss_passes_at_once_and_only_a_hang_fails() {
    let sample = Sample::new();
    let summary = sample.run("late_always quiet_late overdue_always overdue_for_good").summary(Skips::Fail);
    assert_eq!(["late_always", "quiet_late", "overdue_always"].map(|test| sample.runs(test)), [1, 1, 1]);
    assert!(summary.contains("failed: sample/all::overdue_for_good\n"), "{summary}");
    assert!(summary.ends_with("3 passed, 1 failed, 0 skipped\n"), "{summary}");
}

#[test]
fn test_that_was_too_late_for_an_assertion_runs_again_and_never_passes_without_it() {
    let sample = Sample::new();
    let summary = sample.run("cut_short").summary(Skips::Allowed);
    assert_eq!(["cut_short_once", "cut_short_always"].map(|test| sample.runs(test)), [2, 2]);
    assert!(summary.ends_with("1 passed, 0 failed, 1 skipped (1: too slow to be judged: a slow step)\n"), "{summary}");
}

#[test]
fn journal_has_a_test_while_its_program_still_runs() {
    assert!(Sample::new().run("first second").has_passed(Skips::Fail));
}

#[test]
fn resumed_run_repeats_only_what_has_not_passed() {
    let sample = Sample::new();
    assert!(!sample.run("first fails").has_passed(Skips::Fail));
    let summary = sample.run_as("--resume", "first fails").summary(Skips::Fail);
    assert_eq!(["first", "fails"].map(|test| sample.runs(test)), [1, 2]);
    assert!(summary.contains("resumed: 1 ") && summary.ends_with("3 passed, 0 failed, 0 skipped\n"), "{summary}");

    sample.run("first");
    assert_eq!(sample.runs("first"), 2);
}

#[test]
fn another_product_test_program_or_script_is_not_resumed() {
    let sample = Sample::new();
    sample.run("first");
    for (earlier_runs, file) in (1..).zip(["debug/overlayd", "debug/deps/program", "sources/steps.sh"]) {
        run(Command::new("sh").args(["-c", r#"echo >>"$0""#, file]).current_dir(&sample.directory)).unwrap();
        sample.run_as("--resume", "first");
        sample.run_as("--resume", "first");
        assert_eq!(sample.runs("first"), earlier_runs + 1, "{file}");
    }
}

#[test]
fn failure_at_the_exit_and_a_missed_limit_are_not_resumed_past() {
    let sample = Sample::new();
    assert!(!sample.run("spoils").has_passed(Skips::Fail));
    assert!(sample.run_as("--resume", "spoils").has_passed(Skips::Fail));
    assert_eq!(sample.runs("spoils_the_exit"), 2);

    assert!(sample.run("late_always").has_passed(Skips::Fail));
    assert!(!sample.run_as("--resume --timing", "late_always").has_passed(Skips::Fail));
}

#[test]
fn tests_get_the_programs_of_another_directory() {
    let mut sample = Sample::new();
    let ready = sample.directory.path().join("sources");
    assert!(sample.built.use_product(&Binaries::at(ready.clone())).is_err());

    std::fs::write(ready.join("overlayd"), "").unwrap();
    sample.built.use_product(&Binaries::at(ready.clone())).unwrap();
    sample.run("product");
    assert_eq!(std::fs::read_to_string(sample.program.home.join("product")).unwrap(), ready.to_str().unwrap());
}

#[test]
fn tests_that_are_apart_get_a_job_each_and_a_sample_runs_only_by_name() {
    let sample = Sample::new();
    let sizes = Sizes::parse("[apart]\nsample/all::skips\n[sample]\nsample/all::first").unwrap();
    let list = |filters: &[&str]| {
        let filters = filters.iter().map(|&word| word.to_owned()).collect();
        [Choice { program: sample.program.clone(), filters }]
    };

    let whole = list(&[]);
    let cases = Case::list(&whole, &sample.built, &sizes).unwrap();
    let samples: Vec<String> = cases.iter().filter(|case| case.has_full_form).map(Case::name).collect();
    assert_eq!(samples, ["sample/all::first"]);
    assert!(!Case::list(&list(&["first"]), &sample.built, &sizes).unwrap()[0].has_full_form);

    let jobs: Vec<String> = Plan::new(cases, Size::All, Reach::NoLab("")).runs.iter().map(Tests::name).collect();
    assert_eq!(jobs, ["sample/all", "sample/all::skips", "sample/all::skips_too"]);
}
