//! Fetches what the chosen tests need from outside, so that none of them waits for it.

use anyhow::Result;
use overlay_netns_harness::interrupt;
use overlay_netns_harness::tools::DOWNLOADS;

use super::selection::Choice;
use super::sizes::{Size, Sizes};
use crate::dist;

/// Fetches the downloads of those chosen tests that belong to a run of this size.
pub(super) fn fetch(chosen: &[Choice], sizes: &Sizes, size: Size) {
    let is_wanted = |user: &&str| {
        let is_chosen = chosen.iter().any(|choice| format!("{user}::").starts_with(&choice.program.full_name_start()));
        is_chosen && sizes.size_of(user).unwrap_or(Size::All) <= size
    };
    // The packages for booted hosts come last, because they depend on what is installed.
    let all = DOWNLOADS.into_iter().chain([dist::guests::DOWNLOAD]);
    all.filter(|one| one.users.iter().any(is_wanted)).for_each(|one| show_failure(one.name, (one.fetch)()));
}

/// A failed download is only shown. The tests that need it try again, and are counted as skipped if that fails too.
pub(super) fn show_failure(name: &str, outcome: Result<()>) {
    interrupt::hold_if_interrupted();
    if let Err(error) = outcome {
        println!("missing {name}: {error:#}");
    }
}
