//! `cargo lab soak release`: the files of `cargo lab release`, used as people will use them.

mod guest;
mod hosts;
mod kubernetes;
mod repository;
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
const ROWS: [&str; 4] = ["upgrade", "x86_64", "aarch64", "kubernetes"];

/// All rows, or the one that is named.
pub(crate) fn rows(only: Option<&str>) -> Result<Vec<&'static str>> {
    let rows: Vec<_> = ROWS.into_iter().filter(|row| only.is_none_or(|only| only == *row)).collect();
    ensure!(!rows.is_empty(), "there is no such row; the rows are {}", ROWS.join(", "));
    Ok(rows)
}

/// Runs one row.
pub(crate) fn run(row: &str) -> Result<Vec<Figure>> {
    let files = std::env::var_os(DIRECTORY).map(PathBuf::from).map_or_else(release::default_directory, Ok)?;
    output(Command::new("sha256sum").args(["--quiet", "--check", "SHA256SUMS"]).current_dir(&files))
        .with_context(|| format!("{} has no whole release\nnext: run `cargo lab release`", files.display()))?;

    let mut figures = Figures::default();
    let outcome = match row.parse::<Architecture>() {
        Ok(architecture) => guest::run(&files, architecture, &mut figures),
        Err(_) if row == "kubernetes" => kubernetes::run(&files, &mut figures),
        Err(_) => upgrade::run(&files, &mut figures),
    };
    if let Err(error) = outcome {
        figures.push(Figure::failed("the row ran to its end", "", &error));
    }
    Ok(figures.all)
}

/// The figures so far. Each is printed at once, because a row takes minutes.
#[derive(Default)]
struct Figures {
    all: Vec<Figure>,
}

impl Figures {
    fn push(&mut self, figure: Figure) {
        measurement::print(&figure);
        self.all.push(figure);
    }
}
