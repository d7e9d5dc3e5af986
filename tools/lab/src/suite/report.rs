//! Parses the events that a test program prints under `--format=json`.
//!
//! That format is not stable, but it is the only one that has a test's output and time as soon as the test ends. If it changes, tests
//! are left without a verdict, and the run fails.

use overlay_netns_harness::timing::{DEFERRED_MARK, LATE_MARK, OVERDUE_MARK, SKIPPED_MARK};
use serde::{Deserialize, Serialize};

/// The options of the test runner.
pub(super) const OPTIONS: [&str; 4] = ["-Zunstable-options", "--format=json", "--report-time", "--show-output"];
/// The variable without which a stable toolchain refuses them.
pub(super) const ALLOW_UNSTABLE: &str = "RUSTC_BOOTSTRAP";
const EVENT_START: &str = r#"{ "type": ""#;

/// How much of a panic is repeated at the end of the run.
const PANIC_LINES: usize = 12;
const PANIC_COLUMNS: usize = 300;

/// The way in which a test has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Passed,
    /// All its assertions hold, but it has missed a time limit.
    Overdue,
    /// It has left an assertion out, because a step took too long.
    Late,
    /// It needs the quiet phase.
    Deferred,
    /// It cannot run on this machine.
    Skipped,
    Failed,
}

/// The lines by which a test that does not fail qualifies its verdict. The first kind that it has printed counts.
const MARKS: [(&str, Verdict); 4] = [
    (LATE_MARK, Verdict::Late),
    (DEFERRED_MARK, Verdict::Deferred),
    (SKIPPED_MARK, Verdict::Skipped),
    (OVERDUE_MARK, Verdict::Overdue),
];

/// The end of one test.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Outcome {
    pub(super) test: String,
    pub(super) verdict: Verdict,
    /// The rest of the line that has the mark.
    pub(super) reason: String,
    pub(super) wall_s: f64,
    pub(super) output: String,
}

#[derive(Deserialize)]
struct Event {
    event: String,
    name: Option<String>,
    #[serde(default)]
    exec_time: f64,
    #[serde(default)]
    stdout: String,
}

/// Turns a line of a program's output into text for its log, and the outcome of a test if it has one.
pub(super) fn parse_line(line: &str) -> (String, Option<Outcome>) {
    // A child of the test may have left its own last line open.
    let (before, json) = line.split_at(line.find(EVENT_START).unwrap_or(0));
    let Ok(event) = serde_json::from_str::<Event>(json) else { return (line.to_owned(), None) };
    let Some(test) = event.name else { return (before.to_owned(), None) };

    let (verdict, reason) = match event.event.as_str() {
        "ok" => marked(&event.stdout).unwrap_or((Verdict::Passed, "")),
        "failed" => (Verdict::Failed, ""),
        other => return (format!("{before}---- {test}: {other}\n"), None),
    };
    let text = format!("{before}{}---- {test}: {} after {:.1} s\n", event.stdout, event.event, event.exec_time);
    (text, Some(Outcome { test, verdict, reason: reason.to_owned(), wall_s: event.exec_time, output: event.stdout }))
}

fn marked(output: &str) -> Option<(Verdict, &str)> {
    MARKS.into_iter().find_map(|(mark, verdict)| {
        let rest = output.lines().find_map(|line| line.strip_prefix(mark))?;
        Some((verdict, rest.trim_start_matches([':', ' '])))
    })
}

/// The beginning of the first panic in some output. Later ones often only follow from it.
pub(super) fn first_panic(output: &str) -> Option<String> {
    let is_start = |line: &&str| line.contains(" panicked at ") || line.starts_with("Error: ");
    let lines = output.lines().skip_while(|line| !is_start(line)).take(PANIC_LINES);
    let cut = lines.map(|line| format!("  {line:.PANIC_COLUMNS$}"));
    Some(cut.collect::<Vec<_>>().join("\n")).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_panic_is_repeated() {
        let output =
            format!("log\nthread 'a' panicked at a.rs:1:\nwhy\n{}thread 'b' panicked at b.rs:1:", "\n".repeat(20));
        assert_eq!(first_panic(&output).unwrap().trim_end(), "  thread 'a' panicked at a.rs:1:\n  why");
        assert_eq!(first_panic("test result: ok."), None);
    }

    #[test]
    fn event_is_found_behind_a_childs_open_line_and_other_json_is_text() {
        let event =
            r#"{ "type": "test", "name": "a", "event": "ok", "exec_time": 2.5, "stdout": "OVERDUE: x\nSKIPPED: y\n" }"#;
        let (text, outcome) = parse_line(&format!("50 %{event}\n"));
        let outcome = outcome.unwrap();
        assert_eq!((outcome.verdict, outcome.reason.as_str(), outcome.wall_s), (Verdict::Skipped, "y", 2.5));
        assert!(text.starts_with("50 %OVERDUE"), "{text}");

        let other = "{ \"type\": \"bridge\" }\n";
        assert_eq!(parse_line(other), (other.to_owned(), None));
    }
}
