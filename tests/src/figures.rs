//! Figures that are measured on real daemons: rows of them, their bounds, and the program that measures one row per call.

use anyhow::{Context as _, Result, bail};
use clap::Parser;
use overlay_netns_harness::{Binaries, Profile, clean};
use serde::Serialize;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

/// One scenario.
#[derive(Debug, Clone, Copy)]
pub struct Row {
    /// How it is called.
    pub name: &'static str,
    /// What it shows.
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

/// How much of the full size is done. The limits are the same for each, unless they are in microseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// A few of everything: for the suite.
    Short,
    /// This part, in percent.
    Percent(u64),
}

impl Run {
    /// How often something is done that is done `full` times in the full form and `short` times in the suite.
    pub(crate) fn count(&self, full: u64, short: u64) -> u64 {
        match self.size {
            Size::Short => short,
            Size::Percent(percent) => (full * percent / 100).max(1),
        }
    }
}

/// What a value must be to hold.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Bound {
    /// No more than this.
    AtMost(f64),
    /// No less than this.
    AtLeast(f64),
    /// Only told.
    Told,
}

/// One measured value.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Figure {
    /// What was measured.
    pub what: String,
    /// How much.
    pub value: f64,
    /// Of what.
    pub unit: &'static str,
    /// What it must be.
    pub bound: Bound,
}

impl Figure {
    /// A value and its bound.
    pub fn new(what: impl Into<String>, value: f64, unit: &'static str, bound: Bound) -> Figure {
        Figure { what: what.into(), value, unit, bound }
    }

    /// Whether it is a time, a rate or a loss: what else the machine does is in it.
    fn is_of_the_moment(&self) -> bool {
        match self.bound {
            Bound::AtMost(_) => ["us", "ms", "s", "%", "lost"].contains(&self.unit),
            Bound::AtLeast(_) => ["times", "times as much", "%", "per second"].contains(&self.unit),
            Bound::Told => false,
        }
    }

    /// Whether the value is what it must be.
    pub fn holds(&self) -> bool {
        match self.bound {
            Bound::AtMost(most) => self.value <= most,
            Bound::AtLeast(least) => self.value >= least,
            Bound::Told => true,
        }
    }
}

impl std::fmt::Display for Figure {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {:.3} {}", self.what, self.value, self.unit)?;
        match self.bound {
            Bound::AtMost(most) => write!(f, " (at most {most})")?,
            Bound::AtLeast(least) => write!(f, " (at least {least})")?,
            Bound::Told => {}
        }
        f.write_str(if self.holds() { "" } else { " DOES NOT HOLD" })
    }
}

/// Runs one of these rows.
pub fn run(rows: &[Row], name: &str, run: &Run) -> Result<Vec<Figure>> {
    let Some(row) = rows.iter().find(|row| row.name == name) else {
        bail!("no row {name}; there are {}", rows.iter().map(|row| row.name).collect::<Vec<_>>().join(", "));
    };
    (row.run)(run)
}

/// The seed of the short forms, unless `OVERLAY_SEED` has another.
const SEED: u64 = 1;

/// Runs a row in its short form and asserts that it holds.
///
/// # Panics
/// When the row does not run or does not hold.
pub fn test(rows: &[Row], name: &str) {
    if !crate::can_make_namespaces(name) {
        return;
    }
    let seed = std::env::var("OVERLAY_SEED").ok().and_then(|text| text.parse().ok()).unwrap_or(SEED);
    println!("OVERLAY_SEED={seed}");
    let short = Run { binaries: Binaries::for_tests().expect("the daemons"), seed, size: Size::Short };
    assert_held(|| run(rows, name, &short).unwrap_or_else(|error| panic!("{name}: {error:#}")));
}

/// Asserts that what is measured holds. Where nothing but times, rates and losses miss, it is measured once more: a few samples on
/// a machine that does other things too say little, and what misses twice is slow.
///
/// # Panics
/// When it does not hold, or nothing is measured.
pub fn assert_held(mut measure: impl FnMut() -> Vec<Figure>) {
    let mut missing = || {
        let figures = measure();
        assert!(!figures.is_empty(), "nothing is measured");
        figures.iter().for_each(|figure| println!("{figure}"));
        figures.into_iter().filter(|figure| !figure.holds()).collect::<Vec<_>>()
    };
    let mut missed = missing();
    if !missed.is_empty() && missed.iter().all(Figure::is_of_the_moment) {
        println!("once more");
        missed = missing();
    }
    assert!(missed.is_empty(), "{missed:#?}");
}

/// Asserts that something takes less than `limit`. `act` does it, asserts whatever else must hold, and returns how long it took.
/// Where only the time misses it is done once more, as a row is.
///
/// # Panics
/// When it takes too long twice.
pub fn assert_quick(what: &str, limit: Duration, mut act: impl FnMut() -> Duration) {
    let first = act();
    println!("{what}: {first:?}");
    if first >= limit {
        println!("once more");
        let second = act();
        assert!(second < limit, "{what}: {first:?}, then {second:?}, and it must be less than {limit:?}");
    }
}

/// One test for each row, by its name, and one that no row lacks a test. `besides`: rows that are tested elsewhere.
#[macro_export]
macro_rules! figure_tests {
    ($rows:expr, besides $besides:expr; $($test:ident => $name:literal,)*) => {
        $(#[test]
        fn $test() {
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
struct Arguments {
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

/// What a program that measures these rows does: one row per call, as its arguments say.
pub fn program(rows: &[Row]) -> ExitCode {
    let arguments = Arguments::parse();
    if arguments.list {
        rows.iter().for_each(|row| println!("{:<14} {}", row.name, row.about));
        return ExitCode::SUCCESS;
    }
    clean::on_interrupt();
    match measure(rows, &arguments) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn measure(rows: &[Row], arguments: &Arguments) -> Result<bool> {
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

    #[test]
    fn value_on_the_wrong_side_of_its_bound_does_not_hold() {
        for (value, bound, holds) in [
            (2.0, Bound::AtMost(2.0), true),
            (2.1, Bound::AtMost(2.0), false),
            (f64::NAN, Bound::AtMost(2.0), false),
            (0.9, Bound::AtLeast(0.9), true),
            (0.8, Bound::AtLeast(0.9), false),
            (9.0, Bound::Told, true),
        ] {
            let figure = Figure::new("something", value, "s", bound);
            assert_eq!(figure.holds(), holds, "{figure}");
            assert_eq!(figure.to_string().ends_with("DOES NOT HOLD"), !holds);
        }
    }

    /// Something that must take less than two seconds takes so many, one time after the other.
    fn act_for(seconds: [u64; 2]) {
        let mut left = seconds.into_iter().map(Duration::from_secs);
        assert_quick("something", Duration::from_secs(2), || left.next().unwrap());
    }

    #[test]
    fn time_that_misses_once_is_taken_again() {
        act_for([2, 1]);
    }

    #[test]
    #[should_panic(expected = "something: 3s, then 2s")]
    fn time_that_misses_twice_fails() {
        act_for([3, 2]);
    }
}
