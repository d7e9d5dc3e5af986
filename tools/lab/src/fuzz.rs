//! `cargo lab soak fuzz`: the targets of `tools/fuzz` under `cargo fuzz`, which steers its mutations by coverage.
//!
//! Everything that a run writes is in `target/fuzz`, including the package that `cargo fuzz` builds.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_lab::packages;
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::{target_directory, tools, workspace};

use crate::measurement;

/// The subjects of a full run, with the targets that share the time of each.
const SUBJECTS: &[(&str, &[&str])] = &[
    ("gossip", &["gossip_envelope", "gossip_message", "gossip_record", "definition", "membership"]),
    ("tokens", &["token"]),
    ("packets", &["headers", "checksum", "icmp", "mss", "ecn", "fragment", "offload", "dataplane"]),
    ("tunnels", &["gre", "ipip", "envelope", "lanes"]),
    ("names", &["dns", "learned"]),
    ("policies", &["policy"]),
];
/// The time for each subject in a full run.
pub(crate) const MINUTES: u64 = 5;
/// The time after which one input counts as a hang. The slowest take milliseconds.
const HANG_SECONDS: u64 = 30;
/// The release of the crate `libfuzzer-sys`, which contains libFuzzer.
const LIBFUZZER_SYS: &str = "0.4.13";
/// The name of the package and of its program.
const PROGRAM: &str = "overlay-libfuzzer";

/// Fuzzes every subject for `seconds`, or only the subject or target that `row` names.
pub(crate) fn run(row: Option<&str>, seconds: u64, seed: u64) -> Result<Vec<Figure>> {
    let plan = plan(row, seconds)?;
    let fuzzer = Fuzzer::build()?;

    let mut figures = Vec::new();
    for turn in &plan {
        let found =
            fuzzer.fuzz(turn, seed).unwrap_or_else(|error| vec![Figure::failed(&turn.target, "inputs", &error)]);
        found.iter().for_each(measurement::print);
        figures.extend(found);
    }
    Ok(figures)
}

/// One target and its time.
#[derive(Debug, PartialEq, Eq)]
struct Turn {
    target: String,
    seconds: u64,
}

fn plan(row: Option<&str>, seconds: u64) -> Result<Vec<Turn>> {
    let mut turns = Vec::new();
    for (subject, targets) in SUBJECTS {
        if row.is_none_or(|row| row == *subject) {
            let seconds = seconds.div_ceil(targets.len() as u64);
            turns.extend(targets.iter().map(|target| Turn { target: (*target).to_owned(), seconds }));
        }
    }

    if let Some(target) = row.filter(|_| turns.is_empty()) {
        let subjects: Vec<&str> = SUBJECTS.iter().map(|(subject, _)| *subject).collect();
        ensure!(
            committed_corpus(target).is_dir(),
            "no subject or target is called `{target}`\nnext: give one of {}, or the name of a folder in tools/fuzz/corpus",
            subjects.join(", ")
        );
        turns.push(Turn { target: target.to_owned(), seconds });
    }
    Ok(turns)
}

fn committed_corpus(target: &str) -> PathBuf {
    workspace().join("tools/fuzz/corpus").join(target)
}

/// `cargo fuzz`, and the directory of the package that it works on.
struct Fuzzer {
    cargo_fuzz: PathBuf,
    directory: PathBuf,
}

impl Fuzzer {
    fn build() -> Result<Fuzzer> {
        packages::provide(packages::FUZZ)?;
        let fuzzer = Fuzzer { cargo_fuzz: tools::cargo_fuzz()?, directory: target_directory()?.join("fuzz") };

        fs::create_dir_all(&fuzzer.directory)?;
        fs::write(fuzzer.directory.join("Cargo.toml"), manifest()?)?;
        // With the workspace's lock file, the parsers get the dependencies that they are shipped with.
        fs::copy(workspace().join("Cargo.lock"), fuzzer.directory.join("Cargo.lock"))?;

        println!("building the targets with coverage counters");
        let status = fuzzer.command("build").status().context("cargo fuzz could not be started")?;
        ensure!(status.success(), "`cargo fuzz build` ended with {status}");
        Ok(fuzzer)
    }

    /// Runs a target until its time is over. A crash, a hang or a lack of memory is an error.
    fn fuzz(&self, turn: &Turn, seed: u64) -> Result<Vec<Figure>> {
        let Turn { target, seconds } = turn;
        let grown_corpus = self.subdirectory("corpus", target)?;
        let crashes = self.subdirectory("crashes", target)?;
        let log_path = self.directory.join(format!("{target}.log"));
        let log = File::create(&log_path)?;

        let mut command = self.command("run");
        command.env("OVERLAY_FUZZ_TARGET", target).stdout(log.try_clone()?).stderr(log);
        // libFuzzer writes new inputs only into the first directory.
        command.arg(grown_corpus).arg(committed_corpus(target)).arg("--");
        command.arg(format!("-artifact_prefix={}/", crashes.display()));
        command.args([
            format!("-max_total_time={seconds}"),
            format!("-timeout={HANG_SECONDS}"),
            format!("-seed={seed}"),
        ]);
        let status = command.status().context("cargo fuzz could not be started")?;

        let printed = String::from_utf8_lossy(&fs::read(&log_path)?).into_owned();
        if let Some(file) = failing_input(&printed) {
            bail!(
                "it fails on {file}, see {}\nnext: cargo run -p overlay-fuzz -- file {target} {file}",
                log_path.display()
            );
        }
        ensure!(status.success(), "`cargo fuzz run` ended with {status}\nnext: read {}", log_path.display());
        figures(turn, &printed)
            .with_context(|| format!("libFuzzer reported no coverage\nnext: read {}", log_path.display()))
    }

    fn command(&self, verb: &str) -> Command {
        let mut command = Command::new(&self.cargo_fuzz);
        // Sanitizers need a nightly compiler, and coverage counters do not.
        command.args([verb, "--sanitizer", "none", "--fuzz-dir"]).arg(&self.directory);
        command.arg("--target-dir").arg(self.directory.join("build")).arg(PROGRAM);
        command.current_dir(workspace()).stdin(Stdio::null());
        command
    }

    fn subdirectory(&self, kind: &str, target: &str) -> Result<PathBuf> {
        let path = self.directory.join(kind).join(target);
        fs::create_dir_all(&path).with_context(|| format!("making {}", path.display()))?;
        Ok(path)
    }
}

/// The manifest of a package outside the workspace, so that no other build compiles libFuzzer.
fn manifest() -> Result<String> {
    // A string in JSON is also one in TOML.
    let bodies = serde_json::to_string(&workspace().join("tools/fuzz"))?;
    let entry_point = serde_json::to_string(&workspace().join("tools/fuzz/libfuzzer.rs"))?;
    Ok(format!(
        r#"[workspace]

[package]
name = "{PROGRAM}"
edition = "2024"
metadata.cargo-fuzz = true

[dependencies]
libfuzzer-sys = "={LIBFUZZER_SYS}"
overlay-fuzz.path = {bodies}

[[bin]]
name = "{PROGRAM}"
path = {entry_point}
"#
    ))
}

/// The file in which libFuzzer has saved an input that failed.
fn failing_input(log: &str) -> Option<&str> {
    let (_, file) = log.lines().rev().find_map(|line| line.split_once("Test unit written to "))?;
    // An input that is merely slow is saved too.
    (!file.contains("/slow-unit-")).then_some(file)
}

fn figures(turn: &Turn, log: &str) -> Option<Vec<Figure>> {
    let start = Progress::at("INITED", log)?;
    let end = Progress::at("DONE", log)?;
    let figure = |what: &str, value, unit| Figure::new(format!("{}: {what}", turn.target), value, unit, Bound::None);
    Some(vec![
        figure(&format!("tried in {} s", turn.seconds), end.inputs, "inputs"),
        figure("covered at the start", start.edges, "edges"),
        figure("covered at the end", end.edges, "edges"),
    ])
}

/// The counts in a status line of libFuzzer, such as `#12 INITED cov: 340 ft: 512`.
struct Progress {
    inputs: f64,
    edges: f64,
}

impl Progress {
    fn at(event: &str, log: &str) -> Option<Progress> {
        log.lines().find_map(|line| match line.split_whitespace().collect::<Vec<_>>()[..] {
            [inputs, found, "cov:", edges, ..] if found == event => {
                Some(Progress { inputs: inputs.strip_prefix('#')?.parse().ok()?, edges: edges.parse().ok()? })
            }
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_subject_gets_its_whole_time_on_targets_that_exist() {
        for (subject, _) in SUBJECTS {
            assert!(!committed_corpus(subject).exists(), "the subject {subject} hides a target");
            let turns = plan(Some(subject), 300).unwrap();
            assert!(turns.iter().map(|turn| turn.seconds).sum::<u64>() >= 300, "{subject}");
            assert!(turns.iter().all(|turn| committed_corpus(&turn.target).is_dir()), "{turns:?}");
        }
    }

    #[test]
    fn single_target_gets_all_the_time_and_an_unknown_one_is_refused() {
        assert_eq!(plan(Some("icmp"), 60).unwrap(), [Turn { target: "icmp".to_owned(), seconds: 60 }]);
        assert!(plan(Some("imcp"), 60).is_err());
    }

    #[test]
    fn only_a_run_that_ended_has_figures() {
        let turn = Turn { target: "dns".to_owned(), seconds: 1 };
        let begun = "#13\tINITED cov: 340 ft: 512 corp: 9/300b\n#20\tNEW    cov: 350 ft: 530 corp: 10/320b\n";
        assert_eq!(figures(&turn, begun), None);

        let ended = format!("{begun}#9000\tDONE   cov: 400 ft: 700 corp: 30/900b\n");
        let values: Vec<f64> = figures(&turn, &ended).unwrap().iter().map(|figure| figure.value).collect();
        assert_eq!(values, [9000.0, 340.0, 400.0]);
    }

    #[test]
    fn crash_is_a_failing_input_and_a_slow_one_is_not() {
        let slow = "artifact_prefix='/c/'; Test unit written to /c/slow-unit-1f\n";
        assert_eq!(failing_input(slow), None);

        let crashed = format!("{slow}artifact_prefix='/c/'; Test unit written to /c/crash-2e\nBase64: AA==\n");
        assert_eq!(failing_input(&crashed), Some("/c/crash-2e"));
    }
}
