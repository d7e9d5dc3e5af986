//! Sorts the chosen tests into those that run, those that this machine cannot run, and those of a larger size.
//!
//! The built programs list their tests. `#[ignore]` marks those that need the lab: its rights, its packages or its downloads.

use anyhow::Result;
use overlay_netns_harness::run;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::process::Command;

use super::job::{Setting, Tests};
use super::programs::{Built, Program};
use super::selection::Choice;
use super::sizes::{Size, Sizes};

const NEEDS_ROOT: &str = "a user namespace is not enough; run it as root";

/// The tests that the caller's rights allow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reach {
    Everything,
    /// In a user namespace, tests up to this size are tried, unless they are known to need root.
    UserNamespace(Size),
    /// No test that needs the lab, for this reason.
    NoLab(&'static str),
}

/// One run of one test.
#[derive(Debug, Clone)]
pub(super) struct Case<'a> {
    program: &'a Program,
    test: String,
    pub(super) setting: Setting,
    pub(super) size: Size,
    needs_root: bool,
    runs_apart: bool,
    /// Whether a slower test that is chosen too makes the same assertions.
    pub(super) has_full_form: bool,
}

impl<'a> Case<'a> {
    /// The cases of the chosen tests, whatever their size.
    pub(super) fn list(chosen: &'a [Choice], built: &Built, sizes: &Sizes) -> Result<Vec<Case<'a>>> {
        let mut cases = Vec::new();
        for Choice { program, filters } in chosen {
            let file = built.file(program)?;
            let ignored = listed(file, "--ignored")?;
            for test in listed(file, "--include-ignored")? {
                let Some(own) = program.own_test(&test) else { continue };
                if !filters.is_empty() && !filters.iter().any(|filter| own.contains(filter)) {
                    continue;
                }

                let name = program.full_name(&test);
                let setting = if ignored.contains(&test) { Setting::Lab } else { Setting::Plain };
                let is_system_test = setting == Setting::Lab && program.area().is_some();
                let size = sizes.size_of(&name).unwrap_or(if is_system_test { Size::All } else { Size::Tour });
                let case = Case {
                    program,
                    test,
                    setting,
                    size,
                    needs_root: sizes.needs_root(&name),
                    runs_apart: sizes.runs_apart(&name),
                    has_full_form: filters.is_empty() && sizes.is_sample(&name),
                };
                cases.push(case.clone());
                if filters.is_empty() && sizes.runs_again_in_kernel(&name) {
                    cases.push(Case { setting: Setting::Kernel, size: size.max(Size::Gate), needs_root: true, ..case });
                }
            }
        }
        Ok(cases)
    }

    pub(super) fn name(&self) -> String {
        self.setting.full_name(self.program, &self.test)
    }

    fn reason_to_skip(&self, reach: Reach) -> Option<&'static str> {
        match reach {
            _ if self.setting == Setting::Plain => None,
            Reach::Everything => None,
            Reach::UserNamespace(tried) => (self.needs_root || self.size > tried).then_some(NEEDS_ROOT),
            Reach::NoLab(reason) => Some(reason),
        }
    }
}

fn listed(file: &Path, which: &str) -> Result<BTreeSet<String>> {
    let printed = run(Command::new(file).args(["--list", "--format=terse", which]))?;
    Ok(printed.lines().filter_map(|line| line.strip_suffix(": test")).map(str::to_owned).collect())
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) runs: Vec<Tests>,
    /// Full names, each with the reason.
    pub(super) skipped: Vec<(String, &'static str)>,
    left_to_gate: usize,
    left_to_areas: BTreeMap<String, usize>,
}

impl Plan {
    pub(super) fn new(cases: Vec<Case<'_>>, size: Size, reach: Reach) -> Plan {
        let mut plan = Plan::default();
        for case in cases {
            if case.size > size {
                plan.leave_out(&case);
            } else if let Some(reason) = case.reason_to_skip(reach) {
                plan.skipped.push((case.name(), reason));
            } else {
                plan.add(case);
            }
        }
        plan
    }

    fn add(&mut self, case: Case<'_>) {
        let Case { program, test, setting, runs_apart, .. } = case;
        let can_join = |tests: &&mut Tests| !tests.is_apart && tests.setting == setting && tests.program == *program;
        match self.runs.iter_mut().rfind(can_join) {
            Some(tests) if !runs_apart => tests.names.push(test),
            _ => self.runs.push(Tests { program: program.clone(), names: vec![test], setting, is_apart: runs_apart }),
        }
    }

    fn leave_out(&mut self, case: &Case<'_>) {
        if case.size == Size::Gate {
            self.left_to_gate += 1;
        } else {
            let area = case.program.area().unwrap_or("no area");
            *self.left_to_areas.entry(area.to_owned()).or_default() += 1;
        }
    }

    /// Closing lines about the tests of larger sizes.
    pub(super) fn left_out(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if self.left_to_gate > 0 {
            lines.push(format!(
                "the lints, and {} tests of refusal, isolation, Docker, Kubernetes, ACME and packages: .ci/run",
                self.left_to_gate
            ));
        }
        if !self.left_to_areas.is_empty() {
            let count: usize = self.left_to_areas.values().sum();
            let areas: Vec<String> = self.left_to_areas.iter().map(|(area, count)| format!("{area} {count}")).collect();
            lines.push(format!(
                "{count} slower tests: cargo lab test --all, or --area NAME\n          ({})",
                areas.join(", ")
            ));
        }
        lines
    }
}
