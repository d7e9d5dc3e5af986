//! The checks of the source: those that only read it, and those that compile it.

use anyhow::Result;
use overlay_netns_harness::{cargo, run};
use std::ffi::OsString;

use super::job::{Job, Priority};
use crate::{checks, instructions};

/// The crates whose code may not reach outside itself.
const PURE: &str = "-p overlay-wire -p overlay-routing -p overlay-dataplane -p overlay-services";

/// A check with its name.
type Check = (&'static str, fn() -> Result<()>);

/// The checks that take seconds.
pub(super) const QUICK: [Check; 7] = [
    ("file sizes", checks::file_sizes),
    ("directions between crates", checks::crate_directions),
    ("import cycles", checks::import_cycles),
    ("dependencies of the pure crates", checks::pure_dependencies),
    ("figures on record", checks::figures_on_record),
    ("format", || run(cargo().args(["fmt", "--all", "--check"])).map(drop)),
    ("instructions of the fast path", instructions::check),
];

/// The checks that compile the source. They run at idle priority.
pub(super) fn compiling() -> Result<Vec<Job>> {
    let job = |name: &str, line: &str| {
        let words = [cargo().get_program().to_owned()].into_iter().chain(line.split(' ').map(OsString::from));
        Job::check(name, words.collect(), Priority::Idle)
    };
    let bans = format!("clippy --quiet --lib {PURE} -- -D clippy::disallowed_methods -D clippy::disallowed_types");
    // The build may replace this program's file, but not what the link in `/proc` leads to.
    let stages = vec![format!("/proc/{}/exe", std::process::id()).into(), "stages".into()];
    let mut jobs = vec![
        job("clippy", "clippy --quiet --workspace --all-targets -- -D warnings"),
        job("bans in the pure crates", &bans),
        job("documentation", "doc --quiet --workspace --no-deps"),
        Job::check("packet stages", stages, Priority::Idle),
    ];
    if checks::has_rust_examples()? {
        jobs.push(job("examples in the documentation", "test --quiet --workspace --doc"));
    }
    Ok(jobs)
}
