//! Rows of figures that are measured on real daemons, and the program that measures one row per call.
//!
//! A soak judges every figure. The suite runs a row's short form on unoptimised programs beside other tests, so it judges each
//! figure by its [`Kind`].

use anyhow::{Context as _, Result, bail};
use clap::Parser;
use overlay_netns_harness::{Binaries, Profile, clean, interrupt, timing};
use std::path::PathBuf;
use std::process::ExitCode;

pub use overlay_netns_harness::figure::{Bound, Figure, Kind};

/// One scenario.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// Its name.
    pub name: &'static str,
    /// The claim that it tests.
    pub about: &'static str,
    pub(crate) run: fn(&Run) -> Result<Vec<Figure>>,
}

/// The circumstances of one run of a row.
#[derive(Debug, Clone)]
pub struct Run {
    /// The programs of the daemons.
    pub binaries: Binaries,
    /// Start of the random sequence.
    pub seed: u64,
    /// How much of the full size.
    pub size: Size,
}

/// How much of the full size is done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// A few of everything: for the suite.
    Short,
    /// This part, in percent.
    Percent(u64),
}

impl Run {
    /// The number of repetitions: `full` scaled by the size, or `short` in the suite.
    pub(crate) fn count(&self, full: u64, short: u64) -> u64 {
        match self.size {
            Size::Short => short,
            Size::Percent(percent) => (full * percent / 100).max(1),
        }
    }

    /// Whether rates and ratios are judged, and so worth measuring.
    pub(crate) fn judges_rates(&self) -> bool {
        self.size != Size::Short
    }

    /// Whether this is the quiet phase of a run that judges time limits. Other runs judge behaviour, so the row may leave out the
    /// steps that are not timed.
    pub(crate) fn is_repeated(&self) -> bool {
        let is_quiet = std::env::var(timing::PHASE).is_ok_and(|phase| phase == timing::QUIET);
        self.size == Size::Short && is_quiet && timing::is_judged()
    }

    /// Reports a miss that a busy machine can cause. The short form goes on, and a soak fails.
    pub(crate) fn late(&self, miss: String) -> Result<()> {
        if self.size != Size::Short {
            bail!(miss);
        }
        timing::late(miss);
        Ok(())
    }
}

/// The error of a row that cannot go on because a step ran out of time. The suite runs it again, alone.
#[derive(Debug)]
pub(crate) struct Late(pub(crate) String);

impl std::fmt::Display for Late {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Late {}

/// Runs one of these rows.
pub fn run(rows: &[Row], name: &str, run: &Run) -> Result<Vec<Figure>> {
    let Some(row) = rows.iter().find(|row| row.name == name) else {
        bail!("no row {name}; there are {}", rows.iter().map(|row| row.name).collect::<Vec<_>>().join(", "));
    };
    (row.run)(run)
}

/// The seed of the short forms, unless `OVERLAY_SEED` has another.
const SEED: u64 = 1;

/// The seed of a randomised test, which is also printed.
#[must_use]
pub fn seed() -> u64 {
    let seed = std::env::var("OVERLAY_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(SEED);
    println!("OVERLAY_SEED={seed}");
    seed
}

/// Runs a row in its short form and asserts that it holds.
///
/// # Panics
/// When the row does not run or does not hold.
pub fn test(rows: &[Row], name: &str) {
    if !crate::can_make_namespaces(name) {
        return;
    }
    let seed = seed();
    let short = Run { binaries: Binaries::for_tests().expect("the daemons"), seed, size: Size::Short };
    match run(rows, name, &short) {
        Ok(figures) => judge(&figures).into_iter().for_each(timing::overdue),
        Err(error) if error.is::<Late>() => timing::late(format_args!("{name}: {error:#}")),
        Err(error) => panic!("{name}: {error:#}"),
    }
}

/// Asserts the behaviour among the figures of a short form, and returns the time limits that were missed.
fn judge(figures: &[Figure]) -> Vec<&Figure> {
    let judged: Vec<&Figure> = figures.iter().filter(|figure| figure.kind != Kind::Rate).collect();
    assert!(judged.iter().any(|figure| figure.bound != Bound::None), "the row has nothing for the suite to judge");
    judged.iter().for_each(|figure| println!("{figure}"));
    let (late, wrong): (Vec<_>, Vec<_>) =
        judged.into_iter().filter(|figure| !figure.holds()).partition(|figure| figure.kind == Kind::Time);
    assert!(wrong.is_empty(), "{wrong:#?}");
    late
}

/// One test for each row, by its name, and one that no row lacks a test. `besides` names the rows without a short form. A row
/// marked `quiet`, with the reason, runs only in the quiet phase.
#[macro_export]
macro_rules! figure_tests {
    ($rows:expr, besides $besides:expr; $($test:ident => $name:literal $(quiet $why:literal)?,)*) => {
        $(#[test]
        #[ignore = "needs the lab: cargo lab test"]
        fn $test() {
            $(if !overlay_netns_harness::timing::is_quiet($why) {
                return;
            })?
            $crate::figures::test($rows, $name);
        })*

        #[test]
        fn every_row_has_a_test() {
            let besides: &[&str] = &$besides;
            let rows: Vec<&str> = $rows.iter().map(|row| row.name).filter(|name| !besides.contains(name)).collect();
            assert_eq!(rows, [$($name),*]);
        }
    };
}

/// Measure one row of figures on real daemons in namespaces.
#[derive(Debug, Parser)]
#[command(version)]
pub struct Options {
    /// Which; see `--list`.
    #[arg(long, required_unless_present = "list")]
    row: Option<String>,
    /// Start of the random sequence.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Part of the full size, in percent.
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(1..=100))]
    size: u64,
    /// Also write the figures to this file.
    #[arg(long)]
    json: Option<PathBuf>,
    /// Name the rows and end.
    #[arg(long)]
    list: bool,
}

/// Lists these rows or measures one, and returns the program's exit code.
pub fn program_with(rows: &[Row], arguments: &Options) -> ExitCode {
    if arguments.list {
        rows.iter().for_each(|row| println!("{:<14} {}", row.name, row.about));
        return ExitCode::SUCCESS;
    }
    clean::on_interrupt();
    let outcome = measure(rows, arguments);
    interrupt::hold_if_interrupted();
    match outcome {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn measure(rows: &[Row], arguments: &Options) -> Result<bool> {
    let name = arguments.row.as_deref().unwrap_or_default();
    let binaries = Binaries::build(Profile::Release)?;
    let figures = run(rows, name, &Run { binaries, seed: arguments.seed, size: Size::Percent(arguments.size) })?;
    if let Some(path) = &arguments.json {
        std::fs::write(path, serde_json::to_string_pretty(&figures)? + "\n")
            .with_context(|| format!("writing {}", path.display()))?;
    }
    figures.iter().for_each(|figure| println!("{figure}"));
    Ok(figures.iter().all(Figure::holds))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Bound = Bound::AtMost(0.0);

    #[test]
    fn missed_time_is_reported_and_a_missed_rate_is_not() {
        let figures = [
            Figure::new("lost", 0.0, "", NONE),
            Figure::time("time", 1.0, "", NONE),
            Figure::rate("rate", 1.0, "", NONE),
        ];
        assert_eq!(judge(&figures), [&figures[1]]);
    }

    #[test]
    #[should_panic(expected = "lost")]
    fn missed_behaviour_fails_whatever_its_unit() {
        judge(&[Figure::new("lost", 1.0, "%", NONE), Figure::time("time", 1.0, "s", NONE)]);
    }

    #[test]
    #[should_panic(expected = "nothing for the suite to judge")]
    fn row_with_nothing_but_rates_fails() {
        judge(&[Figure::rate("rate", 0.0, "", NONE), Figure::new("told", 0.0, "", Bound::None)]);
    }
}
