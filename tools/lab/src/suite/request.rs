//! The tests that the command line asks for, and the build that they need.

use anyhow::Result;
use overlay_lab::signals;
use overlay_netns_harness::{Binaries, Profile};
use std::io::{ErrorKind, Write as _};
use std::process::ExitCode;

use super::job::Setting;
use super::options::Options;
use super::plan::Case;
use super::programs::{self, Built};
use super::selection::Choice;
use super::sizes::{Size, Sizes};

pub(super) struct Request<'a> {
    pub(super) options: &'a Options,
    pub(super) chosen: Vec<Choice>,
    pub(super) sizes: Sizes,
}

impl Request<'_> {
    pub(super) fn compile(&self) -> Result<Built> {
        let mut built = match (self.options.is_whole(), self.options.size()) {
            (true, Size::Tour) => Built::tour()?,
            (true, _) => Built::everything()?,
            (false, _) => Built::only(&self.chosen.iter().map(|choice| &choice.program).collect::<Vec<_>>())?,
        };
        if let Some(ready) = Binaries::ready() {
            built.use_product(&ready)?;
        } else if self.options.timing && !self.options.list {
            built.use_product(&Binaries::build_only(Profile::Release, &programs::product())?)?;
        }
        Ok(built)
    }

    pub(super) fn cases(&self, built: &Built) -> Result<Vec<Case<'_>>> {
        let mut cases = Case::list(&self.chosen, built, &self.sizes)?;
        if self.options.is_whole() {
            self.sizes.check(&cases.iter().map(Case::name).collect::<Vec<_>>())?;
        }
        if self.options.no_clusters {
            cases.retain(|case| case.setting == Setting::Plain);
        }
        if self.options.timing && self.options.is_whole() {
            cases.retain(|case| case.setting != Setting::Plain);
        }
        if self.options.size() == Size::All {
            cases.retain(|case| !case.has_full_form);
        }
        Ok(cases)
    }

    pub(super) fn list(&self) -> Result<ExitCode> {
        let built = signals::interruptibly(|| self.compile())?;
        for case in self.cases(&built)?.iter().filter(|case| case.size <= self.options.size()) {
            match writeln!(std::io::stdout(), "{}", case.name()) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => break,
                written => written?,
            }
        }
        Ok(ExitCode::SUCCESS)
    }
}
