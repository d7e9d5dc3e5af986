//! Parses a test program's output under `--show-output`.

use overlay_netns_harness::timing::{DEFERRED_MARK, LATE_MARK, SKIPPED_MARK};

/// How much of a panic is repeated at the end of the run.
const PANIC_LINES: usize = 12;
const PANIC_COLUMNS: usize = 300;

/// The reason why a test that did not fail has not passed either. A test with several marks counts under the first kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mark {
    /// It has missed a time limit.
    Late,
    /// It needs the quiet phase.
    Deferred,
    /// It cannot run on this machine.
    Skipped,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Marked {
    pub(super) test: String,
    pub(super) mark: Mark,
    pub(super) reason: String,
}

/// The outcome of one run of a test program.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Report {
    /// Number of tests that passed without a mark.
    pub(super) passed: usize,
    pub(super) marked: Vec<Marked>,
    pub(super) failed: Vec<String>,
    /// The output without that of the tests that passed. It is indented, so that no tool takes it for this run's own result.
    pub(super) shown: String,
}

/// The parts of the output, in their order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Part {
    Progress,
    Successes,
    Failures,
}

impl Report {
    pub(super) fn parse(output: &str) -> Report {
        let (mut report, mut part, mut test) = (Report::default(), Part::Progress, None);
        let mut passed = 0;
        for line in output.lines() {
            if let Some([count, ..]) = result_line(line) {
                (passed, part) = (count as usize, Part::Progress);
            } else if line == "successes:" || line == "failures:" {
                (part, test) = (if line == "successes:" { Part::Successes } else { Part::Failures }, None);
            } else if let Some(name) = line.strip_prefix("---- ").and_then(|rest| rest.strip_suffix(" stdout ----")) {
                test = Some(name);
            } else {
                match (part, test) {
                    (Part::Successes, Some(test)) => report.marked.extend(marked(test, line)),
                    (Part::Failures, None) => report.failed.extend(line.strip_prefix("    ").map(str::to_owned)),
                    _ => {}
                }
            }
            if part != Part::Successes {
                report.shown += &format!("  {line}\n");
            }
        }
        report.marked.sort();
        report.marked.dedup_by(|later, first| later.test == first.test);
        report.passed = passed.saturating_sub(report.marked.len());
        report
    }

    /// The beginning of the first panic. Later ones often only follow from it.
    pub(super) fn first_panic(&self) -> Option<String> {
        let is_start = |line: &&str| line.contains(" panicked at ") || line.starts_with("  Error: ");
        let lines = self.shown.lines().skip_while(|line| !is_start(line)).take(PANIC_LINES);
        let cut = lines.map(|line| line.chars().take(PANIC_COLUMNS).collect::<String>());
        Some(cut.collect::<Vec<_>>().join("\n")).filter(|text| !text.is_empty())
    }
}

fn marked(test: &str, line: &str) -> Option<Marked> {
    let marks = [(LATE_MARK, Mark::Late), (DEFERRED_MARK, Mark::Deferred), (SKIPPED_MARK, Mark::Skipped)];
    let (rest, mark) = marks.into_iter().find_map(|(start, mark)| Some((line.strip_prefix(start)?, mark)))?;
    Some(Marked { test: test.to_owned(), mark, reason: rest.trim_start_matches([':', ' ']).to_owned() })
}

/// Passed, failed and ignored of a line such as `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
pub(crate) fn result_line(line: &str) -> Option<[u32; 3]> {
    let rest = line.strip_prefix("test result: ")?;
    let number = |word: &str| {
        let part = rest.split(['.', ';']).find(|part| part.trim_end().ends_with(word))?;
        part.split_whitespace().next()?.parse().ok()
    };
    Some([number(" passed")?, number(" failed")?, number(" ignored")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_panic_is_repeated() {
        let output =
            format!("log\nthread 'a' panicked at a.rs:1:\nwhy\n{}thread 'b' panicked at b.rs:1:", "\n".repeat(20));
        assert_eq!(Report::parse(&output).first_panic().unwrap().trim_end(), "  thread 'a' panicked at a.rs:1:\n  why");
        assert_eq!(Report::parse("test result: ok.").first_panic(), None);
    }

    #[test]
    fn result_line_gives_its_counts() {
        let line = "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        assert_eq!(result_line(line), Some([12, 3, 1]));
        assert_eq!(result_line("running 3 tests"), None);
    }
}
