//! Reads the fenced blocks of a page, and turns them into steps.
//!
//! The conventions tell the reader the same as they tell the test:
//!
//! - In an `sh` block, commands run on h1. A line `# on h2` or `# on h1 and h2` moves the rest of the block there.
//! - In a `console` block, a command follows the prompt `h2$`, or `$` for h1. The lines after it are [its output](output::matches).
//! - A line that ends in `\` or `|` continues on the next.
//! - A command must succeed, unless it ends in `# exits with 20`.
//! - A block in another language that begins with `# FILE, on h1` is appended to that file.

pub mod output;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::workspace;
use std::fs;

/// Languages of blocks that hold commands. Only `sh` and `console` blocks can be run.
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
        /// The output that the page shows, if any.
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

    /// Its first line that is not a comment, without a prompt.
    pub fn first_command(&self) -> &str {
        let line = self.lines.iter().map(|line| line.trim()).find(|line| !line.starts_with('#')).unwrap_or_default();
        split_prompt(line).map_or(line, |(_, command)| command)
    }

    /// Its lines as a script for `sh -e` that root runs, on a machine that may have no `sudo`.
    pub fn as_root(&self) -> String {
        format!("sudo() {{ \"$@\"; }}\n{}\n", self.lines.join("\n"))
    }

    /// The reader's steps. Output and examples that name no file have none.
    pub fn steps(&self) -> Result<Vec<Step>> {
        match self.language.as_str() {
            "sh" => return self.commands(),
            "console" => return self.exchanges().iter().map(Exchange::step).collect(),
            _ => {}
        }
        let target = self.lines.first().and_then(|line| line.strip_prefix("# ")?.split_once(", on "));
        let Some((file, hosts)) = target else { return Ok(Vec::new()) };
        let text = self.lines[1..].join("\n") + "\n";
        let append = |host| Step::Append { host, file: file.to_owned(), text: text.clone() };
        Ok(host_names(hosts).into_iter().map(append).collect())
    }

    /// Rewrites a `console` block in its page, with one output for each of its commands.
    pub fn renew(&self, outputs: &[String]) -> Result<()> {
        let mut lines = Vec::new();
        for (exchange, output) in self.exchanges().into_iter().zip(outputs) {
            lines.extend(exchange.typed.into_iter().chain(output.trim_end().lines().map(str::trim_end)));
        }

        let [old, new] = [self.lines.join("\n"), lines.join("\n")].map(|text| format!("```console\n{text}\n```"));
        let path = workspace().join(&self.page);
        if old != new {
            fs::write(&path, fs::read_to_string(&path)?.replacen(&old, &new, 1))?;
        }
        Ok(())
    }

    fn commands(&self) -> Result<Vec<Step>> {
        let mut hosts = vec!["h1".to_owned()];
        let mut steps = Vec::new();
        for line in join_continued(&self.lines.join("\n")).lines().map(str::trim) {
            if let Some(names) = line.strip_prefix("# on ") {
                hosts = host_names(names);
            }
            if !line.is_empty() && !line.starts_with('#') {
                for host in &hosts {
                    steps.push(run_step(host, line, String::new())?);
                }
            }
        }
        Ok(steps)
    }

    fn exchanges(&self) -> Vec<Exchange<'_>> {
        let mut exchanges: Vec<Exchange<'_>> = Vec::new();
        for line in &self.lines {
            match exchanges.last_mut() {
                Some(last) if last.typed.last().is_some_and(|typed| typed.ends_with(['\\', '|'])) => {
                    last.typed.push(line);
                }
                Some(last) if split_prompt(line).is_none() => last.printed.push(line),
                _ => exchanges.push(Exchange { typed: vec![line], printed: Vec::new() }),
            }
        }
        exchanges
    }
}

/// The lines of one command in a `console` block, and of its output.
struct Exchange<'a> {
    typed: Vec<&'a str>,
    printed: Vec<&'a str>,
}

impl Exchange<'_> {
    fn step(&self) -> Result<Step> {
        let typed = join_continued(&self.typed.join("\n"));
        let (host, line) = split_prompt(&typed).with_context(|| format!("{typed:?} has no prompt"))?;
        run_step(if host.is_empty() { "h1" } else { host }, line, self.printed.join("\n"))
    }
}

/// The host and the command of `h2$ ls`.
fn split_prompt(line: &str) -> Option<(&str, &str)> {
    line.split_once("$ ").filter(|(host, _)| host.chars().all(|sign| sign.is_ascii_alphanumeric()))
}

fn join_continued(text: &str) -> String {
    text.replace("\\\n", " ").replace("|\n", "| ")
}

fn run_step(host: &str, line: &str, prints: String) -> Result<Step> {
    let (command, comment) = line.split_once(" # ").unwrap_or((line, ""));
    let exit_code = comment.strip_prefix("exits with ").map_or(Ok(0), str::parse).context(line.to_owned())?;
    Ok(Step::Run { host: host.to_owned(), command: command.trim_end().to_owned(), exit_code, prints })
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
fn comments_and_prompts_choose_host_exit_code_and_output() {
    let text = "## A\n```sh\none\\\ntwo\n# on h2, far away\nthree # exits with 20\n```\n\
                ```console\n$ four |\nfive\ncosts 5 $ now\nmore\nh3$ six    # exits with 1\n```\n\
                ```toml\n# a.toml, on h2\nkey = 1\n```\n";
    let page = Page::parse("page", text).unwrap();
    let steps: Vec<Step> = page.blocks.iter().flat_map(|block| block.steps().unwrap()).collect();
    let wanted = [
        Step::Run { host: "h1".into(), command: "one two".into(), exit_code: 0, prints: String::new() },
        Step::Run { host: "h2".into(), command: "three".into(), exit_code: 20, prints: String::new() },
        Step::Run {
            host: "h1".into(),
            command: "four | five".into(),
            exit_code: 0,
            prints: "costs 5 $ now\nmore".into(),
        },
        Step::Run { host: "h3".into(), command: "six".into(), exit_code: 1, prints: String::new() },
        Step::Append { host: "h2".into(), file: "a.toml".into(), text: "key = 1\n".into() },
    ];
    assert_eq!(steps, wanted);
}
