//! The wall and processor time of each phase and each job. The record schedules the tests that the journal does not know yet.

use anyhow::{Context as _, Result};
use overlay_lab::machine::Machine;
use overlay_lab::table::Table;
use overlay_netns_harness::workspace;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

/// The record, in the workspace.
pub(super) const RECORD: &str = "docs/results/suite.json";
/// The assumed cost of a job that is not on record.
pub(super) const UNKNOWN: Cost = Cost { wall_s: 60.0, processor_s: 20.0 };
/// Number of jobs in the table of the slowest.
const SLOWEST: usize = 15;

/// The time that something took, in seconds.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(super) struct Cost {
    pub(super) wall_s: f64,
    pub(super) processor_s: f64,
}

impl Cost {
    pub(super) fn new(wall: Duration, processor: Duration) -> Cost {
        Cost::in_seconds(wall.as_secs_f64(), processor.as_secs_f64())
    }

    pub(super) fn in_seconds(wall_s: f64, processor_s: f64) -> Cost {
        let tenths = |seconds: f64| (seconds * 10.0).round() / 10.0;
        Cost { wall_s: tenths(wall_s), processor_s: tenths(processor_s) }
    }

    /// The number of processors that it keeps busy on average. A run of under a second counts as lasting one.
    pub(super) fn load(self) -> f64 {
        self.processor_s / self.wall_s.max(1.0)
    }
}

/// The times of one run.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Times {
    /// The phases in their order. Their processor time is that of the whole machine.
    pub(super) phases: Vec<(String, Cost)>,
    pub(super) jobs: BTreeMap<String, Cost>,
}

impl Times {
    pub(super) fn on_record() -> Result<Times> {
        let next = || format!("{RECORD} cannot be read\nnext: git checkout {RECORD}");
        serde_json::from_slice(&std::fs::read(workspace().join(RECORD)).with_context(next)?).with_context(next)
    }

    pub(super) fn of(&self, job: &str) -> Cost {
        self.jobs.get(job).copied().unwrap_or(UNKNOWN)
    }

    pub(super) fn write(&self, path: &Path) -> Result<()> {
        #[derive(Serialize)]
        struct Record<'a> {
            machine: Machine,
            #[serde(flatten)]
            times: &'a Times,
        }
        overlay_lab::record::write(path, &Record { machine: Machine::here(), times: self })
    }

    /// The slowest jobs, and then the phases.
    pub(super) fn tables(&self) -> String {
        let mut jobs: Vec<(&String, &Cost)> = self.jobs.iter().collect();
        jobs.sort_by(|one, other| other.1.wall_s.total_cmp(&one.1.wall_s));
        let phases = self.phases.iter().map(|(name, cost)| (name, cost));
        format!("{}\n{}", table("slowest", jobs.into_iter().take(SLOWEST)), table("phase", phases))
    }
}

fn table<'a>(title: &str, rows: impl Iterator<Item = (&'a String, &'a Cost)>) -> Table {
    let mut table = Table::new(&[title, "wall s", "processor s"]);
    for (name, cost) in rows {
        table.row([name.clone(), format!("{:6.0}", cost.wall_s), format!("{:11.0}", cost.processor_s)]);
    }
    table
}
