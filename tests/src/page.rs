//! Reads the fenced blocks of a page, and turns them into steps.
//!
//! The conventions are ordinary comments, which tell the reader the same as they tell the test:
//!
//! - Commands run on h1. A line `# on h2` or `# on h1 and h2` moves the rest of the block there.
//! - A line that ends in `\` or `|` continues on the next.
//! - A command must succeed, unless it ends in `# exits with 20`. With `# prints TEXT`, its output must contain the text.
//! - A block in another language that begins with `# FILE, on h1` is appended to that file.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::workspace;
use std::fs;

/// Languages of blocks that hold commands. Only `sh` blocks can be run.
const SHELLS: [&str; 4] = ["sh", "bash", "shell", "console"];

/// A fenced block.
#[derive(Debug)]
pub struct Block {
    /// The page, as a path in the workspace.
    pub page: String,
    /// The line of the opening fence, from 1.
    pub line: usize,
    /// The second-level heading above it.
    pub section: String,
    /// The word after the opening fence.
    pub language: String,
    /// The lines between the fences.
    pub lines: Vec<String>,
}

/// One thing that the reader does on one host.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Runs a command.
    Run {
        /// The host that runs it.
        host: String,
        /// The command, without its comment.
        command: String,
        /// The expected exit code.
        exit_code: i32,
        /// Text that its output must contain.
        prints: String,
    },
    /// Appends to a file.
    Append {
        /// The host that has the file.
        host: String,
        /// The path of the file.
        file: String,
        /// The lines to append.
        text: String,
    },
}

/// A page, split into fenced blocks and prose.
#[derive(Debug)]
pub struct Page {
    /// The fenced blocks, in order.
    pub blocks: Vec<Block>,
    /// All other lines.
    pub prose: Vec<String>,
}

impl Page {
    /// Reads the page at a path in the workspace.
    pub fn load(path: &str) -> Result<Page> {
        Page::parse(path, &fs::read_to_string(workspace().join(path)).with_context(|| format!("reading {path}"))?)
    }

    /// Splits the text of a page.
    pub fn parse(path: &str, text: &str) -> Result<Page> {
        let mut page = Page { blocks: Vec::new(), prose: Vec::new() };
        let mut section = "";
        let mut open: Option<Block> = None;
        for (index, line) in text.lines().enumerate() {
            match (line.trim_start().strip_prefix("```"), &mut open) {
                (Some(_), Some(_)) => page.blocks.extend(open.take()),
                (Some(language), None) => {
                    open = Some(Block {
                        page: path.to_owned(),
                        line: index + 1,
                        section: section.to_owned(),
                        language: language.to_owned(),
                        lines: Vec::new(),
                    });
                }
                (None, Some(block)) => block.lines.push(line.to_owned()),
                (None, None) => {
                    section = line.strip_prefix("## ").unwrap_or(section);
                    page.prose.push(line.to_owned());
                }
            }
        }
        ensure!(open.is_none(), "{path} ends inside a block");
        Ok(page)
    }
}

impl Block {
    /// The block of commands on a page whose first command begins with `start`. It fails unless there is exactly one.
    pub fn find(page: &str, start: &str) -> Result<Block> {
        let mut blocks = Page::load(page)?.blocks;
        blocks.retain(|block| block.has_commands() && block.first_command().starts_with(start));
        ensure!(blocks.len() == 1, "{page} has {} blocks that begin with `{start}`, instead of one", blocks.len());
        Ok(blocks.remove(0))
    }

    /// Whether it holds commands, as opposed to a file or some output.
    pub fn has_commands(&self) -> bool {
        SHELLS.contains(&self.language.as_str())
    }

    /// Its first line that is no comment.
    pub fn first_command(&self) -> &str {
        self.lines.iter().map(|line| line.trim()).find(|line| !line.starts_with('#')).unwrap_or_default()
    }

    /// Its lines as a script for `sh -e` that root runs, on a machine that may have no `sudo`.
    pub fn as_root(&self) -> String {
        format!("sudo() {{ \"$@\"; }}\n{}\n", self.lines.join("\n"))
    }

    /// The reader's steps. Output and examples that name no file have none.
    pub fn steps(&self) -> Result<Vec<Step>> {
        if self.language == "sh" {
            return self.commands();
        }
        let target = self.lines.first().and_then(|line| line.strip_prefix("# ")?.split_once(", on "));
        let Some((file, hosts)) = target else { return Ok(Vec::new()) };
        let text = self.lines[1..].join("\n") + "\n";
        let append = |host| Step::Append { host, file: file.to_owned(), text: text.clone() };
        Ok(host_names(hosts).into_iter().map(append).collect())
    }

    fn commands(&self) -> Result<Vec<Step>> {
        let mut hosts = vec!["h1".to_owned()];
        let mut steps = Vec::new();
        for line in self.lines.join("\n").replace("\\\n", " ").replace("|\n", "| ").lines().map(str::trim) {
            if let Some(names) = line.strip_prefix("# on ") {
                hosts = host_names(names);
            }
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let (command, comment) = line.split_once(" # ").unwrap_or((line, ""));
            let exit_code = comment.strip_prefix("exits with ").map_or(Ok(0), str::parse).context(line.to_owned())?;
            let prints = comment.strip_prefix("prints ").unwrap_or_default();
            steps.extend(hosts.iter().map(|host| Step::Run {
                host: host.clone(),
                command: command.trim_end().to_owned(),
                exit_code,
                prints: prints.to_owned(),
            }));
        }
        Ok(steps)
    }
}

/// The hosts of `h1 and h2`. Text after a comma is for the reader.
fn host_names(text: &str) -> Vec<String> {
    text.split(',').next().unwrap_or_default().split(" and ").map(str::to_owned).collect()
}

/// The Markdown files in a directory of the workspace and below it.
pub fn pages_below(directory: &str) -> Result<Vec<String>> {
    let mut pages = Vec::new();
    for entry in fs::read_dir(workspace().join(directory))? {
        let entry = entry?;
        let path = format!("{directory}/{}", entry.file_name().to_string_lossy());
        if entry.file_type()?.is_dir() {
            pages.extend(pages_below(&path)?);
        } else if path.ends_with(".md") {
            pages.push(path);
        }
    }
    pages.sort();
    Ok(pages)
}

#[test]
fn comments_choose_host_exit_code_and_output() {
    let text = "## A\n```sh\none\\\ntwo  # prints 2\n# on h2, far away\nthree # exits with 20\n```\n\
                ```toml\n# a.toml, on h2\nkey = 1\n```\n";
    let page = Page::parse("page", text).unwrap();
    let steps: Vec<Step> = page.blocks.iter().flat_map(|block| block.steps().unwrap()).collect();
    let wanted = [
        Step::Run { host: "h1".into(), command: "one two".into(), exit_code: 0, prints: "2".into() },
        Step::Run { host: "h2".into(), command: "three".into(), exit_code: 20, prints: String::new() },
        Step::Append { host: "h2".into(), file: "a.toml".into(), text: "key = 1\n".into() },
    ];
    assert_eq!(steps, wanted);
}
