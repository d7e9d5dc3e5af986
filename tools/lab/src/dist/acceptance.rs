//! `cargo lab soak release`: the files of `cargo lab release`, used as people will use them.

mod guest;
mod hosts;
mod traffic;
mod upgrade;

use std::path::PathBuf;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::Figure;
use overlay_packaging::platform::Architecture;

use super::files::output;
use super::release;
use crate::measurement;

/// The variable that names another directory than the one `cargo lab release` writes to.
const DIRECTORY: &str = "OVERLAY_RELEASE_DIR";
const ROWS: [&str; 3] = ["upgrade", "x86_64", "aarch64"];

/// Runs all rows, or one.
pub(crate) fn run(only: Option<&str>) -> Result<Vec<Figure>> {
    ensure!(only.is_none_or(|only| ROWS.contains(&only)), "there is no such row; the rows are {}", ROWS.join(", "));

    let files = std::env::var_os(DIRECTORY).map(PathBuf::from).map_or_else(release::default_directory, Ok)?;
    output(Command::new("sha256sum").args(["--quiet", "--check", "SHA256SUMS"]).current_dir(&files))
        .with_context(|| format!("{} has no whole release\nnext: run `cargo lab release`", files.display()))?;

    let mut figures = Figures::default();
    for row in ROWS.into_iter().filter(|row| only.is_none_or(|only| only == *row)) {
        figures.row = row;
        let outcome = match row.parse::<Architecture>() {
            Ok(architecture) => guest::run(&files, architecture, &mut figures),
            Err(_) => upgrade::run(&files, &mut figures),
        };
        if let Err(error) = outcome {
            figures.push(Figure::failed("the row ran to its end", "", &error));
        }
    }
    Ok(figures.all)
}

/// The figures so far. Each is printed at once, because a row takes minutes.
#[derive(Default)]
struct Figures {
    row: &'static str,
    all: Vec<Figure>,
}

impl Figures {
    fn push(&mut self, mut figure: Figure) {
        figure.what = format!("{}: {}", self.row, figure.what);
        measurement::print(&figure);
        self.all.push(figure);
    }
}
