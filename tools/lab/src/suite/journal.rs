//! The last verdict and times of every test, kept in the build directory from run to run.
//!
//! A line of JSON is appended as each test ends, so a run that is killed loses only the tests that were running.

use anyhow::{Context as _, Result};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use super::report::Verdict;
use super::times::Cost;

/// The file's name in the build directory.
pub(super) const FILE: &str = "test-journal.jsonl";

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Entry {
    /// The name that `--list` prints.
    pub(super) test: String,
    pub(super) verdict: Verdict,
    #[serde(flatten)]
    pub(super) cost: Cost,
    /// The fingerprint of the programs that the verdict is about.
    pub(super) fingerprint: u64,
}

#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    latest: BTreeMap<String, Entry>,
    /// The tests that have failed in this run. Under `--repeat`, a later pass does not make up for that.
    failed: BTreeSet<String>,
}

impl Journal {
    /// Loads the file, and rewrites it with one line for each test. A line that cannot be read only makes its test run again.
    pub(super) fn open(path: &Path) -> Result<Journal> {
        let bytes = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            read => read.with_context(|| format!("reading {}", path.display()))?,
        };
        let entries = bytes.split(|byte| *byte == b'\n').filter_map(|line| serde_json::from_slice::<Entry>(line).ok());
        let latest: BTreeMap<String, Entry> = entries.map(|entry| (entry.test.clone(), entry)).collect();

        let new = path.with_extension("new");
        let mut file = File::create(&new).with_context(|| format!("making {}", new.display()))?;
        latest.values().try_for_each(|entry| append(&mut file, entry))?;
        fs::rename(&new, path).with_context(|| format!("replacing {}", path.display()))?;
        Ok(Journal { file, latest, failed: BTreeSet::new() })
    }

    pub(super) fn add(&mut self, entry: Entry) -> Result<()> {
        if self.failed.contains(&entry.test) {
            return Ok(());
        }
        if entry.verdict == Verdict::Failed {
            self.failed.insert(entry.test.clone());
        }
        append(&mut self.file, &entry)?;
        self.latest.insert(entry.test.clone(), entry);
        Ok(())
    }

    /// Turns a test's verdict into a failure, and keeps its times.
    pub(super) fn retract(&mut self, test: &str) -> Result<()> {
        match self.latest.get(test) {
            Some(entry) => self.add(Entry { verdict: Verdict::Failed, ..entry.clone() }),
            None => Ok(()),
        }
    }

    /// The last verdict of a test, if it is about these programs.
    pub(super) fn verdict(&self, test: &str, fingerprint: u64) -> Option<Verdict> {
        self.latest.get(test).filter(|entry| entry.fingerprint == fingerprint).map(|entry| entry.verdict)
    }

    /// The time that these tests took, whatever their verdicts. New ones count as the average of the others, unless most are new.
    pub(super) fn cost_of(&self, tests: &[String]) -> Option<Cost> {
        let known: Vec<Cost> = tests.iter().filter_map(|test| Some(self.latest.get(test)?.cost)).collect();
        if known.len() * 2 <= tests.len() {
            return None;
        }
        let scale = tests.len() as f64 / known.len() as f64;
        let wall_s: f64 = known.iter().map(|cost| cost.wall_s).sum();
        let processor_s: f64 = known.iter().map(|cost| cost.processor_s).sum();
        Some(Cost::in_seconds(wall_s * scale, processor_s * scale))
    }
}

fn append(file: &mut File, entry: &Entry) -> Result<()> {
    let line = serde_json::to_string(entry)? + "\n";
    file.write_all(line.as_bytes()).context("writing the journal of tests")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(test: &str, verdict: Verdict) -> Entry {
        Entry { test: test.to_owned(), verdict, cost: Cost::in_seconds(10.0, 2.0), fingerprint: u64::MAX }
    }

    #[test]
    fn torn_line_loses_only_its_own_test() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        let mut journal = Journal::open(&path).unwrap();
        journal.add(entry("whole", Verdict::Passed)).unwrap();
        journal.file.write_all(b"{\"test\":\"torn\xff").unwrap();

        Journal::open(&path).unwrap().add(entry("next", Verdict::Passed)).unwrap();
        let journal = Journal::open(&path).unwrap();
        let verdicts = ["whole", "torn", "next"].map(|test| journal.verdict(test, u64::MAX));
        assert_eq!(verdicts, [Some(Verdict::Passed), None, Some(Verdict::Passed)]);
    }

    #[test]
    fn failure_outlasts_a_pass_of_the_same_run_and_its_times_count() {
        let directory = tempfile::tempdir().unwrap();
        let mut journal = Journal::open(&directory.path().join(FILE)).unwrap();
        for (test, verdict) in [("a", Verdict::Failed), ("a", Verdict::Passed), ("b", Verdict::Passed)] {
            journal.add(entry(test, verdict)).unwrap();
        }

        assert_eq!(journal.verdict("a", u64::MAX), Some(Verdict::Failed));
        assert_eq!(journal.cost_of(&["a", "b", "new"].map(str::to_owned)), Some(Cost::in_seconds(30.0, 6.0)));
        assert_eq!(journal.cost_of(&["a", "new"].map(str::to_owned)), None);
    }
}
