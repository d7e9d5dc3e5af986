//! Every block of commands in the README and the guides is either run or listed in `not_run.txt`.

use anyhow::{Context as _, Result};
use overlay_netns_harness::workspace;
use overlay_tests::page::{Block, Page, pages_below};

use crate::walks::WALKS;

const LIST: &str = "tests/tests/guides/not_run.txt";

/// The blocks that no walk-through runs: the page of each, and the start of its first command.
pub(crate) struct NotRun(Vec<(String, String)>);

impl NotRun {
    pub(crate) fn load() -> Result<NotRun> {
        let text = std::fs::read_to_string(workspace().join(LIST))?;
        let entry = |line: &str| {
            let (page, start) = line.split_once(": ").with_context(|| format!("{LIST}: {line:?} has no colon"))?;
            Ok((page.to_owned(), start.to_owned()))
        };
        text.lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
            .map(entry)
            .collect::<Result<_>>()
            .map(NotRun)
    }

    pub(crate) fn lists(&self, block: &Block) -> bool {
        self.0.iter().any(|entry| names(entry, block))
    }
}

fn names((page, start): &(String, String), block: &Block) -> bool {
    block.has_commands() && block.page == *page && block.first_command().starts_with(start)
}

#[test]
fn every_block_of_commands_is_run_or_listed() -> Result<()> {
    let not_run = NotRun::load()?;
    let mut run = Vec::new();
    for walk in WALKS {
        run.extend(walk.blocks(&not_run)?.into_iter().filter(|block| block.language == "sh"));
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
        } else if block.has_commands() && !is_run && !not_run.lists(block) {
            faults.push(format!("{place}: add `{}` to a walk-through, or to {LIST}", block.first_command()));
        }
    }
    for entry in &not_run.0 {
        let count = blocks.iter().filter(|block| names(entry, block)).count();
        let listed = not_run.0.iter().filter(|other| *other == entry).count();
        if count != listed {
            faults.push(format!("{LIST}: {entry:?} names {count} blocks instead of {listed}"));
        }
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    Ok(())
}
