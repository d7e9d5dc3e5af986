//! The checks of the source: those that only read it, and those that compile it.

use anyhow::Result;
use overlay_netns_harness::{cargo, run};
use std::ffi::OsString;
use std::path::Path;

use super::job::{Job, Priority};
use crate::{checks, instructions, stages};

/// The compiler that lints and documents each crate while it builds it.
const LINTING_COMPILER: &str = ".ci/rustc-with-lints";

/// A check with its name.
type Check = (&'static str, fn() -> Result<()>);

/// The checks that take seconds.
pub(super) const QUICK: [Check; 8] = [
    ("file sizes", checks::file_sizes),
    ("quoted advice", checks::quoted_advice),
    ("directions between crates", checks::crate_directions),
    ("import cycles", checks::import_cycles),
    ("dependencies of the pure crates", checks::pure_dependencies),
    ("figures on record", checks::figures_on_record),
    ("format", || run(cargo().args(["fmt", "--all", "--check"])).map(drop)),
    ("instructions of the fast path", instructions::check),
];

/// Whether every build runs clippy and rustdoc itself, as in CI.
pub(super) fn are_in_the_build() -> bool {
    std::env::var_os("RUSTC_WORKSPACE_WRAPPER").is_some_and(|path| Path::new(&path).ends_with(LINTING_COMPILER))
}

/// The checks that compile the source. They run at idle priority. `is_linted` leaves out clippy and rustdoc.
pub(super) fn compiling(is_linted: bool) -> Result<Vec<Job>> {
    let job = |name: &str, line: &str| {
        let words = [cargo().get_program().to_owned()].into_iter().chain(line.split(' ').map(OsString::from));
        Job::check(name, words.collect(), Priority::Idle)
    };
    let mut jobs = vec![
        job("clippy", "clippy --quiet --workspace --all-targets -- -D warnings"),
        job("documentation", "doc --quiet --workspace --no-deps"),
    ];
    if is_linted {
        jobs.clear();
    }
    if !stages::is_on_record()? {
        // The build may replace this program's file, but not what the link in `/proc` leads to.
        let words = vec![format!("/proc/{}/exe", std::process::id()).into(), "stages".into()];
        jobs.push(Job::check("packet stages", words, Priority::Idle));
    }
    if checks::has_rust_examples()? {
        jobs.push(job("examples in the documentation", "test --quiet --workspace --doc"));
    }
    Ok(jobs)
}
