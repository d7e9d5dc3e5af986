//! The output of `overlayctl status`, as a user reads it.

use std::fmt;

use anyhow::{Context as _, Result};
use overlay_netns_harness::machine::Machine;

pub(super) struct Report(String);

impl Report {
    /// Asks a host. It panics if `healthy` stands above a problem, because no later answer makes up for that.
    pub(super) fn of(host: &Machine) -> Result<Self> {
        let output = host.output("overlayctl status 2>&1")?;
        let report = Self(String::from_utf8_lossy(&output.stdout).into_owned());
        assert!(!(report.is_healthy() && report.0.contains("problem[")), "healthy above a problem:\n{report}");
        Ok(report)
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.0.lines().next().is_some_and(|title| title.contains(": healthy"))
    }

    /// The next step of the entry that has all these words.
    pub(super) fn advice_for(&self, words: &[&str]) -> Result<String> {
        let mut entries = self.0.split("\n\n").map(|entry| Vec::from_iter(entry.split_whitespace()).join(" "));
        let entry = entries.find(|entry| words.iter().all(|word| entry.contains(word)));
        let advice = entry.as_ref().and_then(|entry| entry.split_once("next: "));
        Ok(advice.with_context(|| format!("no entry has {words:?}:\n{self}"))?.1.to_owned())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.0)
    }
}

/// The first command in a next step: the one in quotes, the one before an alternative, or the whole line.
pub(super) fn command_in(advice: &str) -> &str {
    advice.split('`').nth(1).unwrap_or_else(|| advice.split(", or").next().unwrap_or(advice))
}
