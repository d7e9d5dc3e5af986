//! `overlay-lab soak build`: the processor time of README's two commands in a fresh clone, beside that of an earlier release.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::{Bound, Figure};
use overlay_netns_harness::older::for_git;
use overlay_netns_harness::{cargo, run as printed, target_directory, workspace};
use serde::{Deserialize, Serialize};

use crate::measurement;
use crate::stages::compiler;
use crate::suite::usage;

/// The release against which the limit is set.
const BASELINE: &str = "0.6.0";
const OWN_ROW: &str = "own";
const BOTH_LIMIT: Bound = Bound::AtMost(1.0);
/// Variables that would make the build differ from a newcomer's. Some are set by this tree's own configuration.
const FOREIGN_VARIABLES: [&str; 8] = [
    "CARGO_INCREMENTAL",
    "CARGO_TARGET_DIR",
    "CI",
    "MALLOC_CONF",
    "OVERLAY_BIN_DIR",
    "RUSTC_WORKSPACE_WRAPPER",
    "RUSTC_WRAPPER",
    "RUSTFLAGS",
];

/// The cost of one command, in seconds.
#[derive(Debug, Serialize, Deserialize)]
struct Cost {
    wall_s: f64,
    processor_s: f64,
}

/// The costs of the demo and of the tests that follow it.
#[derive(Debug, Serialize, Deserialize)]
struct FirstRun {
    compiler: String,
    demo: Cost,
    test: Cost,
}

impl FirstRun {
    fn processor_s(&self) -> f64 {
        self.demo.processor_s + self.test.processor_s
    }
}

/// Measures the last commit, and then the baseline, unless `row` leaves that out.
pub(crate) fn run(row: Option<&str>) -> Result<Vec<Figure>> {
    ensure!(row.is_none_or(|row| row == OWN_ROW), "the only row is `{OWN_ROW}`, which leaves out {BASELINE}");
    let now = measure_once(git(workspace(), &["rev-parse", "--short", "HEAD"])?.trim())?;

    let seconds = |what: &str, value: f64| Figure::new(what, value, "s", Bound::None);
    let mut figures = vec![
        seconds("demo, wall time", now.demo.wall_s),
        seconds("demo, processor time", now.demo.processor_s),
        seconds("tests after the demo, wall time", now.test.wall_s),
        seconds("tests after the demo, processor time", now.test.processor_s),
    ];
    if row.is_none() {
        let before = measure_once(BASELINE)?;
        let ratio = |what: &str, value: f64, bound| {
            Figure::rate(format!("{what}, processor time relative to {BASELINE}"), value, "times", bound)
        };
        figures.push(ratio("demo", now.demo.processor_s / before.demo.processor_s, Bound::None));
        figures.push(ratio("demo and tests", now.processor_s() / before.processor_s(), BOTH_LIMIT));
    }

    figures.iter().for_each(measurement::print);
    Ok(figures)
}

/// A measurement takes half an hour, so it is kept in the build directory for as long as the compiler stays the same.
fn measure_once(revision: &str) -> Result<FirstRun> {
    let file = target_directory()?.join(format!("first-run-{revision}.json"));
    let compiler = compiler()?;
    let kept = fs::read(&file).ok().and_then(|bytes| serde_json::from_slice::<FirstRun>(&bytes).ok());
    if let Some(kept) = kept.filter(|kept| kept.compiler == compiler) {
        println!("{revision} has been measured; remove {} to measure it again", file.display());
        return Ok(kept);
    }

    let measured = measure(revision)?;
    fs::write(&file, serde_json::to_vec(&measured)?)?;
    Ok(measured)
}

fn measure(revision: &str) -> Result<FirstRun> {
    // Outside this tree, or cargo would apply this tree's configuration too.
    let clone = tempfile::tempdir_in("/var/tmp")?;
    let clone = clone.path();
    git(clone, &["clone", "--quiet", "--no-checkout", &workspace().to_string_lossy(), "."])?;
    git(clone, &["checkout", "--quiet", "--detach", for_git(revision)])?;
    printed(cargo().current_dir(clone).args(["fetch", "--locked"]))?;

    let demo = cost(clone, revision, "demo", |line| line.starts_with("Everything worked"))?;
    // A test that fails has taken its time all the same.
    let test = cost(clone, revision, "test", |line| line.contains(" passed, ") && !line.starts_with("0 "))?;
    Ok(FirstRun { compiler: compiler()?, demo, test })
}

/// Runs `cargo lab VERB`, which must print its closing line.
fn cost(clone: &Path, revision: &str, verb: &str, is_closing: fn(&str) -> bool) -> Result<Cost> {
    let log = target_directory()?.join(format!("first-run-{revision}-{verb}.log"));
    println!("`cargo lab {verb}` in a clone of {revision}; its output is in {}", log.display());

    let file = fs::File::create(&log)?;
    let mut command = cargo();
    command.current_dir(clone).args(["lab", verb]).stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
    for variable in FOREIGN_VARIABLES {
        command.env_remove(variable);
    }

    let began = Instant::now();
    let processor_before = usage::of_children();
    command.status().context("cargo could not be started")?;
    let processor = usage::of_children() - processor_before;
    let cost = Cost { wall_s: began.elapsed().as_secs_f64(), processor_s: processor.as_secs_f64() };

    let has_ended = String::from_utf8_lossy(&fs::read(&log)?).lines().any(is_closing);
    ensure!(has_ended, "`cargo lab {verb}` of {revision} did not run to its end\nnext: read {}", log.display());
    Ok(cost)
}

fn git(directory: &Path, words: &[&str]) -> Result<String> {
    printed(Command::new("git").current_dir(directory).args(words))
}
