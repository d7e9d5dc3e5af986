//! A command that the user `admin` types on a terminal.

use std::fs;
use std::io::Write as _;
use std::process::{Child, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::wait_for;
use regex_lite::Regex;
use tempfile::NamedTempFile;

/// The time for one command, which may pack, send and install unoptimised programs.
pub(super) const LIMIT: Duration = Duration::from_secs(240);
pub(super) const QUESTION: &str = "[y/N]";
const TOKEN_START: &str = "OVL1-";
const PASSPHRASE: &str = "a passphrase for the test";
/// Prompts, and what the manual's reader types there.
const ANSWERS: [(&str, &str); 3] = [(QUESTION, "y"), ("passphrase: ", PASSPHRASE), ("\nagain: ", PASSPHRASE)];

pub(super) struct Terminal {
    command: String,
    child: Child,
    screen: NamedTempFile,
    /// The length of the output that has been answered.
    answered: usize,
}

impl Terminal {
    pub(super) fn start(machine: &Machine, command: &str) -> Result<Self> {
        let screen = NamedTempFile::new()?;
        let mut login = machine.command(
            "cd /home/admin; export HOME=$PWD SSH_AUTH_SOCK=$PWD/agent SHELL=/bin/bash
             exec env --default-signal setpriv --reuid admin --regid admin --init-groups script -qec \"$TYPED\" /dev/null",
        );
        login.env("TYPED", command).stdin(Stdio::piped());
        login.stdout(screen.as_file().try_clone()?).stderr(screen.as_file().try_clone()?);
        Ok(Self { command: command.to_owned(), child: login.spawn()?, screen, answered: 0 })
    }

    /// Waits for a prompt, and types a line.
    pub(super) fn answer(&mut self, prompt: &str, line: &str) -> Result<()> {
        self.await_text(prompt)?;
        self.press(&format!("{line}\n"))
    }

    /// The same for a command that may end without asking.
    pub(super) fn answer_if_asked(&mut self, prompt: &str, line: &str) -> Result<()> {
        wait_for(prompt, LIMIT, || (self.has_ended() || self.shows(prompt)).then_some(()))
            .with_context(|| self.text())?;
        if self.has_ended() { Ok(()) } else { self.answer(prompt, line) }
    }

    pub(super) fn await_text(&mut self, text: &str) -> Result<()> {
        let waited = wait_for(text, LIMIT, || (self.has_ended() || self.shows(text)).then_some(()));
        ensure!(waited.is_ok() && self.shows(text), "`{}` does not show {text}:\n{}", self.command, self.text());
        self.answered = self.text().len();
        Ok(())
    }

    pub(super) fn press(&mut self, keys: &str) -> Result<()> {
        Ok(self.child.stdin.as_mut().context("a pipe")?.write_all(keys.as_bytes())?)
    }

    /// Waits for the end, checks the exit code and a part of the output, and returns all of it.
    pub(super) fn expect(self, code: i32, text: &str) -> Result<String> {
        let shown = self.finish(code, text)?;
        ensure!(!shown.contains(TOKEN_START), "a token is on the screen");
        Ok(shown)
    }

    /// Waits for the end of `invite`, and returns the token.
    pub(super) fn expect_token(self) -> Result<String> {
        let shown = self.finish(0, TOKEN_START)?;
        shown.split_whitespace().find(|word| word.starts_with(TOKEN_START)).map(str::to_owned).context("no token")
    }

    /// Answers all questions as the manual's reader does. Returns the exit code, and the screen without colours.
    pub(super) fn converse(mut self) -> Result<(Option<i32>, String)> {
        let ended = wait_for("the command to end", LIMIT, || {
            if let Some((_, line)) = ANSWERS.iter().find(|(prompt, _)| self.shows(prompt)) {
                self.answered = self.text().len();
                self.press(&format!("{line}\n")).ok()?;
            }
            self.child.try_wait().ok()?
        });
        let code = ended.with_context(|| self.text())?.0.code();
        Ok((code, Regex::new("\x1b\\[[0-9;]*m")?.replace_all(&self.text(), "").into_owned()))
    }

    fn finish(mut self, code: i32, text: &str) -> Result<String> {
        wait_for("the command to end", LIMIT, || self.has_ended().then_some(())).with_context(|| self.text())?;
        let status = self.child.wait()?;
        let shown = self.text();

        println!("$ {}\n{shown}", self.command);
        ensure!(status.code() == Some(code) && shown.contains(text), "expected {code} and `{text}`, got {status}");
        Ok(shown)
    }

    fn has_ended(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    fn shows(&self, text: &str) -> bool {
        self.text().get(self.answered..).is_some_and(|new| new.contains(text))
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.screen.path()).unwrap_or_default()).replace('\r', "")
    }
}
