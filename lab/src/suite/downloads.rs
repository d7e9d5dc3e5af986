//! Fetches what the chosen tests need from outside, so that none of them waits for it.

use anyhow::Result;
use overlay_netns_harness::tools::DOWNLOADS;

use super::job::Tests;
use crate::dist;

/// Fetches the downloads of these tests.
pub(super) fn fetch(chosen: &[Tests]) {
    let is_chosen = |name: &&str| chosen.iter().any(|tests| tests.program.target.name == *name);
    // The packages for booted hosts come last, because they depend on what is installed.
    let all = DOWNLOADS.into_iter().chain([dist::guests::DOWNLOAD]);
    all.filter(|one| one.users.iter().any(is_chosen)).for_each(|one| show_failure(one.name, (one.fetch)()));
}

/// A failed download is only shown. The tests that need it try again, and are counted as skipped if that fails too.
pub(super) fn show_failure(name: &str, outcome: Result<()>) {
    if let Err(error) = outcome {
        println!("missing {name}: {error:#}");
    }
}
