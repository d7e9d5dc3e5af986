//! The three sizes of test run, and the table that says which of them a test belongs to.

use anyhow::{Context as _, Result, bail};
use overlay_netns_harness::workspace;

/// The table, in the workspace. Its first lines explain the format.
pub(super) const TABLE: &str = "tests/sizes.txt";

/// A size of run. Each includes the smaller ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Size {
    /// Unit tests and a tour of the features.
    Tour,
    /// The run that a change must pass.
    Gate,
    All,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Section {
    Size(Size),
    /// Tests for which a user namespace is not enough.
    Root,
    /// Tests that run a second time, with every flow in the kernel.
    Kernel,
    /// Tests that each get a process of their own.
    Apart,
    /// Tests whose assertions a slower test of their module makes too.
    Sample,
}

#[derive(Debug)]
struct Entry {
    section: Section,
    /// The start of the full names of its tests.
    start: String,
}

#[derive(Debug, Default)]
pub(super) struct Sizes(Vec<Entry>);

impl Sizes {
    pub(super) fn load() -> Result<Sizes> {
        Sizes::parse(&std::fs::read_to_string(workspace().join(TABLE)).context(TABLE)?)
    }

    pub(super) fn parse(text: &str) -> Result<Sizes> {
        let mut entries = Vec::new();
        let mut section = None;
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            match (line.split('#').next().unwrap_or_default().trim(), section) {
                ("", _) => {}
                ("[tour]", _) => section = Some(Section::Size(Size::Tour)),
                ("[gate]", _) => section = Some(Section::Size(Size::Gate)),
                ("[area]", _) => section = Some(Section::Size(Size::All)),
                ("[root]", _) => section = Some(Section::Root),
                ("[kernel]", _) => section = Some(Section::Kernel),
                ("[apart]", _) => section = Some(Section::Apart),
                ("[sample]", _) => section = Some(Section::Sample),
                (start, Some(section)) if start.contains("::") => {
                    entries.push(Entry { section, start: start.to_owned() })
                }
                (other, _) => bail!("{TABLE}:{number}: `{other}` is neither a section nor a name with `::` inside one"),
            }
        }
        Ok(Sizes(entries))
    }

    /// The smallest run that has a test, if the table says so. The longest entry counts.
    pub(super) fn size_of(&self, test: &str) -> Option<Size> {
        let sizes = self.entries_of(test).filter_map(|entry| match entry.section {
            Section::Size(size) => Some((entry.start.len(), size)),
            _ => None,
        });
        sizes.max().map(|(_, size)| size)
    }

    pub(super) fn needs_root(&self, test: &str) -> bool {
        self.entries_of(test).any(|entry| entry.section == Section::Root)
    }

    pub(super) fn runs_again_in_kernel(&self, test: &str) -> bool {
        self.entries_of(test).any(|entry| entry.section == Section::Kernel)
    }

    pub(super) fn runs_apart(&self, test: &str) -> bool {
        self.entries_of(test).any(|entry| entry.section == Section::Apart)
    }

    pub(super) fn is_sample(&self, test: &str) -> bool {
        self.entries_of(test).any(|entry| entry.section == Section::Sample)
    }

    /// Fails if an entry names none of these tests. A renamed test would otherwise leave its run unnoticed.
    pub(super) fn check(&self, tests: &[String]) -> Result<()> {
        let starts = self.0.iter().map(|entry| entry.start.as_str());
        let stale: Vec<&str> = starts.filter(|start| !tests.iter().any(|test| test.starts_with(start))).collect();
        if !stale.is_empty() {
            bail!("{TABLE} names tests that do not exist:\n{}", stale.join("\n"));
        }
        Ok(())
    }

    fn entries_of(&self, test: &str) -> impl Iterator<Item = &Entry> {
        self.0.iter().filter(move |entry| test.starts_with(&entry.start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longest_entry_decides_and_a_stale_one_is_named() {
        let sizes =
            Sizes::parse("[tour]\na::quick # why\r\n[gate]\na::\n[area]\na::slow\n[root]\na::quick_too").unwrap();
        let found = ["a::quick_too", "a::other", "a::slow", "b::quick"].map(|test| sizes.size_of(test));
        assert_eq!(found, [Some(Size::Tour), Some(Size::Gate), Some(Size::All), None]);
        assert!(sizes.check(&["a::quick_too".to_owned()]).unwrap_err().to_string().ends_with(":\na::slow"));
    }

    #[test]
    fn mistake_is_refused_with_its_line() {
        Sizes::load().unwrap();
        for text in ["[tour]\n[gat]", "[tour]\npolicy", "\npolicy::"] {
            assert!(Sizes::parse(text).unwrap_err().to_string().contains(":2: "), "{text}");
        }
    }
}
