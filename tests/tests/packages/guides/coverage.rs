//! Every block of commands in the README and the guides is run by a walk-through, or by the test that `elsewhere.txt` names.

use anyhow::{Context as _, Result};
use overlay_netns_harness::workspace;
use overlay_tests::page::{Block, Page, pages_below};

use crate::guides::walks::WALKS;

const LIST: &str = "tests/tests/packages/guides/elsewhere.txt";

/// A block that no walk-through runs.
#[derive(Debug)]
struct Entry {
    page: String,
    /// The start of its first command.
    start: String,
    /// The source file that reads the block from the page and runs it.
    runner: String,
}

impl Entry {
    fn parse(line: &str) -> Option<Entry> {
        let (page, rest) = line.split_once(": ")?;
        let (start, runner) = rest.rsplit_once(" => ")?;
        Some(Entry { page: page.to_owned(), start: start.to_owned(), runner: runner.to_owned() })
    }

    fn names(&self, block: &Block) -> bool {
        block.has_commands() && block.page == self.page && block.first_command().starts_with(&self.start)
    }

    fn is_known_to_runner(&self) -> bool {
        std::fs::read_to_string(workspace().join(&self.runner)).is_ok_and(|source| source.contains(&self.start))
    }
}

/// The blocks that no walk-through runs.
pub(crate) struct Elsewhere(Vec<Entry>);

impl Elsewhere {
    pub(crate) fn load() -> Result<Elsewhere> {
        let text = std::fs::read_to_string(workspace().join(LIST))?;
        let entry = |line| Entry::parse(line).with_context(|| format!("{LIST}: {line:?} is not PAGE: START => FILE"));
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(entry).collect::<Result<_>>().map(Elsewhere)
    }

    pub(crate) fn lists(&self, block: &Block) -> bool {
        self.0.iter().any(|entry| entry.names(block))
    }
}

#[test]
fn every_block_of_commands_is_run_or_listed() -> Result<()> {
    let elsewhere = Elsewhere::load()?;
    let mut run = Vec::new();
    for walk in WALKS {
        run.extend(walk.blocks(&elsewhere)?);
    }
    let mut blocks = Vec::new();
    let mut faults = Vec::new();
    for path in [vec!["README.md".to_owned()], pages_below("docs/guide")?].concat() {
        let page = Page::load(&path)?;
        // Commands in an indented block, or in one without a language, would escape this test.
        for pair in page.prose.windows(2).filter(|pair| pair[0].is_empty() && pair[1].starts_with("    ")) {
            faults.push(format!("{path}: put this indented block between fences: {}", pair[1].trim()));
        }
        blocks.extend(page.blocks);
    }
    for block in &blocks {
        let place = format!("{}:{}", block.page, block.line);
        let is_run = run.iter().any(|other| other.page == block.page && other.line == block.line);
        if block.language.is_empty() {
            faults.push(format!("{place}: the block names no language"));
        } else if block.has_commands() && !is_run && !elsewhere.lists(block) {
            faults.push(format!("{place}: add `{}` to a walk-through, or to {LIST}", block.first_command()));
        }
    }
    for entry in &elsewhere.0 {
        let count = blocks.iter().filter(|block| entry.names(block)).count();
        let listed =
            elsewhere.0.iter().filter(|other| (&other.page, &other.start) == (&entry.page, &entry.start)).count();
        if count != listed {
            faults.push(format!("{LIST}: {entry:?} names {count} blocks instead of {listed}"));
        }
        if !entry.is_known_to_runner() {
            faults.push(format!("{LIST}: {} does not mention `{}`", entry.runner, entry.start));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
