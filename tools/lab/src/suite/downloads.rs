//! Fetches and builds what the chosen tests need from outside, so that none of them waits for it.

use anyhow::{Result, ensure};
use overlay_netns_harness::interrupt;
use overlay_netns_harness::tools::{DOWNLOADS, Download, OLDER_RELEASES};
use std::collections::BTreeSet;

use super::plan::Case;
use super::selection::Choice;
use super::sizes::{Size, Sizes, TABLE};
use crate::dist;

/// The downloads of a run of one size.
#[derive(Debug)]
pub(super) struct Downloads<'a> {
    sizes: &'a Sizes,
    size: Size,
    /// The names of those that have been tried.
    tried: BTreeSet<&'static str>,
}

impl<'a> Downloads<'a> {
    pub(super) fn new(sizes: &'a Sizes, size: Size) -> Downloads<'a> {
        Downloads { sizes, size, tried: BTreeSet::new() }
    }

    /// Fetches for the programs that are chosen whole. That is possible while they are still being built.
    pub(super) fn fetch_for_programs(&mut self, chosen: &[Choice]) {
        let whole = chosen.iter().filter(|choice| choice.filters.is_empty());
        let starts: Vec<String> = whole.map(|choice| choice.program.full_name_start()).collect();
        self.fetch(|user| starts.iter().any(|start| format!("{user}::").starts_with(start)));
    }

    /// Fetches for the tests with these full names.
    pub(super) fn fetch_for_tests(&mut self, tests: &[String]) {
        self.fetch(|user| tests.iter().any(|test| test.starts_with(user)));
    }

    /// The numbers of the older releases that have been built.
    pub(super) fn older_releases(&self) -> Vec<&'static str> {
        OLDER_RELEASES.iter().map(|release| release.name).filter(|name| self.tried.contains(name)).collect()
    }

    fn fetch(&mut self, is_chosen: impl Fn(&str) -> bool) {
        for download in all() {
            let is_wanted = |user: &&str| is_chosen(user) && self.sizes.size_of(user).unwrap_or(Size::All) <= self.size;
            if download.users.iter().any(is_wanted) && self.tried.insert(download.name) {
                show_failure(download.name, (download.fetch)());
            }
        }
    }
}

/// Fails if a download names a test that is gone, or if a test of the gate needs an older release.
pub(super) fn check(cases: &[Case<'_>]) -> Result<()> {
    let named: Vec<(String, Size)> = cases.iter().map(|case| (case.name(), case.size)).collect();
    for user in all().flat_map(|download| download.users) {
        let exists = named.iter().any(|(test, _)| test.starts_with(user));
        ensure!(exists, "netns-harness/src/tools.rs names a test that does not exist: {user}");
    }
    for user in OLDER_RELEASES.iter().flat_map(|release| release.users) {
        let is_in_gate = named.iter().any(|(test, size)| test.starts_with(user) && *size < Size::All);
        ensure!(
            !is_in_gate,
            "{user} needs an older release, and the gate builds none\nnext: put it under [area] in {TABLE}"
        );
    }
    Ok(())
}

/// A failed download is only shown. The tests that need it try again, and do not pass if that fails too.
pub(super) fn show_failure(name: &str, outcome: Result<()>) {
    interrupt::hold_if_interrupted();
    if let Err(error) = outcome {
        println!("missing {name}: {error:#}");
    }
}

/// The packages for booted hosts come after the others, because they depend on what is installed.
fn all() -> impl Iterator<Item = &'static Download> {
    DOWNLOADS.iter().chain([&dist::guests::DOWNLOAD]).chain(OLDER_RELEASES)
}
