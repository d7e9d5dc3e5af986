//! The command line of `cargo lab test`, and the tests that it stands for.

use anyhow::Result;
use clap::{ArgGroup, Args};
use overlay_lab::packages::{self, Need};

use super::programs::Program;
use super::selection::{self, Choice};
use super::sizes::Size;
use super::tally::TimeLimits;
use crate::checks;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("some").args(["names", "changed", "area"]).multiple(true))]
pub(crate) struct Options {
    /// Run only these: a system test (`policy`), a crate (`daemon`) or one program (`cli/commands`). Add `::WORD` for the tests whose
    /// name contains it.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Run what a change must pass: also the lints, all tests of refusal and isolation, and a few cases with real engines.
    #[arg(long, conflicts_with_all = ["some", "all"])]
    gate: bool,
    /// Run all tests of an area: network, membership, services, http, kubernetes, engines, interop or packages.
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    area: Vec<String>,
    /// Run every lint and test. It installs Docker, podman and Chromium, and downloads 3 GB.
    #[arg(long, conflicts_with = "some")]
    all: bool,
    /// Judge the time limits of the chosen tests, or of all that need the lab. It builds optimised programs, and needs an idle machine.
    #[arg(long, conflicts_with_all = ["gate", "all", "load", "no_clusters", "write"])]
    pub(super) timing: bool,
    /// Skip the tests that have passed with the same programs, to continue a run that was killed or has failed.
    #[arg(long, conflicts_with_all = ["repeat", "list"])]
    pub(super) resume: bool,
    /// Run the quick checks and the tests closest to the files changed since this commit. The default is what is not pushed yet.
    #[arg(long, value_name = "COMMIT", num_args = 0..=1, require_equals = true)]
    changed: Option<Option<String>>,
    /// Run the chosen tests this many times.
    #[arg(long, value_name = "N", default_value_t = 1, requires = "some", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) repeat: u16,
    /// Keep every processor busy while the chosen tests run.
    #[arg(long, requires = "some")]
    pub(super) load: bool,
    /// Leave out the tests that need the lab, as plain `cargo test` does.
    #[arg(long)]
    pub(super) no_clusters: bool,
    /// Build the tests that would run, and print their names.
    #[arg(long)]
    pub(super) list: bool,
    /// Like --all. Make its times the record by which a fresh clone schedules its tests.
    #[arg(long, conflicts_with_all = ["some", "gate", "no_clusters", "list", "resume"])]
    pub(super) write: bool,
}

impl Options {
    /// Whether the run takes its tests from all programs.
    pub(super) fn is_whole(&self) -> bool {
        self.names.is_empty() && self.area.is_empty() && self.changed.is_none()
    }

    /// The largest size among the tests that run.
    pub(super) fn size(&self) -> Size {
        if self.all || self.write || self.timing || !self.is_whole() {
            Size::All
        } else if self.gate {
            Size::Gate
        } else {
            Size::Tour
        }
    }

    /// The largest size that is tried in a user namespace. Only the tour is known to work there, but named tests get their chance.
    pub(super) fn size_without_root(&self) -> Size {
        if self.names.is_empty() { Size::Tour } else { Size::All }
    }

    pub(super) fn time_limits(&self) -> TimeLimits {
        match self.size() {
            _ if self.timing => TimeLimits::Judged,
            Size::All => TimeLimits::Repeated,
            Size::Tour | Size::Gate => TimeLimits::Shown,
        }
    }

    pub(super) fn has_lints(&self) -> bool {
        self.is_whole() && self.size() > Size::Tour && !self.timing
    }

    pub(super) fn has_quick_checks(&self) -> bool {
        self.has_lints() || self.changed.is_some()
    }

    /// The packages to install beforehand, for tests up to this size. Single tests install the larger ones themselves.
    pub(super) fn packages(&self, size: Size) -> Vec<Need> {
        match size {
            Size::Gate => [packages::TOUR, packages::GATE].concat(),
            Size::All if self.is_whole() || !self.area.is_empty() => {
                [packages::TOUR, packages::GATE, packages::AREAS].concat()
            }
            Size::Tour | Size::All => packages::TOUR.to_vec(),
        }
    }

    pub(super) fn choose(&self) -> Result<Vec<Choice>> {
        let crates = checks::crates()?;
        let programs = Program::all(&crates)?;
        if self.is_whole() {
            return Ok(selection::everything(&programs));
        }

        let mut names = self.names.clone();
        for area in &self.area {
            names.extend(selection::area(&programs, area)?);
        }
        if let Some(since) = &self.changed {
            names.extend(selection::affected(&crates, &programs, &selection::changed_files(since.as_deref())?));
        }
        selection::named(&programs, &names)
    }

    /// Closing lines about the tests that these options did not choose.
    pub(super) fn left_out(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.no_clusters {
            lines.push("the tests that need the lab: the same command without --no-clusters".to_owned());
        }
        if !self.timing {
            lines.push("the verdicts on time limits: cargo lab test --timing".to_owned());
        }
        if !self.is_whole() || self.timing {
            lines.push("the lints and all other tests: cargo lab test --all".to_owned());
        } else if self.size() == Size::All {
            lines.push("the long forms: cargo lab soak --help".to_owned());
        }
        lines
    }
}
