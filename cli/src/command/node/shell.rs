//! A shell on the other host, which runs one command after the other over a single login.
//!
//! Commands and files travel on standard input, so none of them shows in a list of processes. Each reply ends with a line that
//! has a random mark and the exit code. Nothing is sent before the previous reply has ended, so no program reads another's input.

use std::io::{self, BufRead as _, BufReader, Cursor, Read};
use std::process::Child;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use overlay_wire::ShellWord;
use rand_core::{Rng as _, UnwrapErr};
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::interrupt::{InterruptFlag, POLL};
use crate::command::passphrase;
use crate::output::print_error_line;

/// The time for one command. It covers an upload over a slow link, and a wait for the package manager's lock.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The time that `ssh` gets to deliver its last output, or to log out.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// The longest reply. The status of a host with 1,000 peers has about 1 MiB.
const MAX_REPLY_BYTES: usize = 8 << 20;
/// Longer lines are read in chunks.
const MAX_LINE_BYTES: u64 = 64 << 10;
/// The lines that may wait for the command's thread. The readers block when there are more.
const QUEUED_LINES: usize = 64;
/// The last lines of a program's output that an error quotes.
const QUOTED_LINES: usize = 10;
/// The word after the mark with which `sudo` asks.
const PASSWORD_PROMPT: &str = "password";

/// The exit code of a command, with both its output streams.
pub(super) struct ShellOutput {
    pub(super) code: u8,
    pub(super) text: String,
}

impl ShellOutput {
    /// The first JSON object of this type. Profiles and `sudo` may print other text around it.
    pub(super) fn object<T: DeserializeOwned>(&self) -> Option<T> {
        let mut starts = std::iter::once(0).chain(self.text.match_indices("\n{").map(|(index, _)| index));
        starts.find_map(|start| serde_json::Deserializer::from_str(&self.text[start..]).into_iter().next()?.ok())
    }

    /// The value of a line `KEY=VALUE`, unless it is empty.
    pub(super) fn value(&self, key: &str) -> Option<&str> {
        self.text.lines().find_map(|line| line.strip_prefix(key)?.strip_prefix('=')).filter(|value| !value.is_empty())
    }
}

/// Whether the messages of `ssh` show as they come. Some ask the user to touch a key or to open a page.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageMode {
    Shown,
    InErrorsOnly,
}

enum ShellLine {
    Output(String),
    Message(String),
}

/// The connection. It ends with this value.
pub(super) struct RemoteShell {
    destination: String,
    mark: String,
    ssh: Child,
    input: Option<SyncSender<Box<dyn Read + Send>>>,
    lines: Receiver<ShellLine>,
    messages: MessageMode,
    interrupt: InterruptFlag,
    is_logged_in: bool,
    password: Option<Zeroizing<String>>,
}

impl RemoteShell {
    /// Logs in. `start` runs `ssh` with the command that it is given.
    pub(super) fn open(
        destination: &str,
        messages: MessageMode,
        interrupt: InterruptFlag,
        start: impl FnOnce(&str) -> io::Result<Child>,
    ) -> Result<Self, ApiError> {
        let mark = format!("overlay-{:016x}", UnwrapErr(SysRng).next_u64());
        // Without backslashes, `!` and line breaks, this means the same to every login shell.
        let command = format!(
            "exec /bin/sh -c 'exec 2>&1; reply() {{ echo; echo {mark} $1; }}; reply 0; \
             while read -r mark line && test \"$mark\" = {mark}; do eval \"$line\"; reply $?; done'"
        );
        let mut ssh = start(&command).map_err(|error| {
            ApiError::new(Code::Io, "cannot run ssh", error.to_string(), "install OpenSSH's client on this host")
        })?;

        let (line_sender, lines) = sync_channel(QUEUED_LINES);
        read_lines(ssh.stdout.take().expect("it is a pipe"), ShellLine::Output, line_sender.clone());
        read_lines(ssh.stderr.take().expect("it is a pipe"), ShellLine::Message, line_sender);

        let (input, queued) = sync_channel::<Box<dyn Read + Send>>(1);
        let mut stdin = ssh.stdin.take().expect("it is a pipe");
        // A failure closes the pipe, and shows as the end of `ssh`.
        thread::spawn(move || queued.into_iter().try_for_each(|mut data| io::copy(&mut data, &mut stdin).map(drop)));

        let mut shell = Self {
            destination: destination.to_owned(),
            mark,
            ssh,
            input: Some(input),
            lines,
            messages,
            interrupt,
            is_logged_in: false,
            password: None,
        };
        shell.await_reply()?;
        shell.is_logged_in = true;
        Ok(shell)
    }

    /// Runs a command of one line. The mark tells it from stray input, such as a password that came too late.
    pub(super) fn run(&mut self, command: &str) -> Result<ShellOutput, ApiError> {
        self.send(Cursor::new(format!("{} {command}\n", self.mark)))?;
        self.await_reply()
    }

    /// Runs a program through `sudo.sh`, which must be loaded. It asks on this host's terminal if `sudo` wants a password.
    pub(super) fn run_with_sudo(&mut self, command: &str) -> Result<ShellOutput, ApiError> {
        self.run(&format!("prompt='{} {PASSWORD_PROMPT}'; with_sudo {command}", self.mark))
    }

    /// Writes a file. `path` is a word of the shell. A failure ends the shell.
    pub(super) fn upload(
        &mut self,
        path: &str,
        data: impl Read + Send + 'static,
        bytes: u64,
    ) -> Result<ShellOutput, ApiError> {
        self.run(&format!("reply 0; head -c {bytes} >{path} || {{ reply 1; exit; }}"))?;
        self.send(data.take(bytes))?;
        self.await_reply()
    }

    fn send(&mut self, data: impl Read + Send + 'static) -> Result<(), ApiError> {
        self.interrupt.check()?;
        match self.input.as_ref().map(|input| input.try_send(Box::new(data))) {
            Some(Ok(())) => Ok(()),
            _ => Err(self.ended("ssh takes no more input")),
        }
    }

    /// After an error, replies would no longer match their commands, so the shell takes no more.
    fn await_reply(&mut self) -> Result<ShellOutput, ApiError> {
        self.read_reply().inspect_err(|_| self.input = None)
    }

    fn read_reply(&mut self) -> Result<ShellOutput, ApiError> {
        let mut deadline = Instant::now() + COMMAND_TIMEOUT;
        let mut text = String::new();
        let mut messages = String::new();
        let mut has_sent_password = false;

        while Instant::now() < deadline {
            self.interrupt.check()?;
            if text.len() + messages.len() > MAX_REPLY_BYTES {
                return Err(self.ended("the host prints without end"));
            }

            match self.lines.recv_timeout(POLL) {
                Ok(ShellLine::Output(line)) => match line.strip_prefix(&self.mark).map(str::trim) {
                    Some(PASSWORD_PROMPT) => {
                        if has_sent_password {
                            print_error_line("sudo did not accept that");
                            self.password = None;
                        }
                        self.send_password()?;
                        has_sent_password = true;
                    }
                    Some(code) => return Ok(ShellOutput { code: code.parse().unwrap_or(u8::MAX), text }),
                    None => text.push_str(&line),
                },
                Ok(ShellLine::Message(line)) => {
                    if self.messages == MessageMode::Shown {
                        print_error_line(line.trim_end());
                    }
                    messages.push_str(&line);
                }
                // A shared connection or a proxy command can hold the pipes open after `ssh` has ended.
                Err(RecvTimeoutError::Timeout) if self.has_exited() => {
                    deadline = deadline.min(Instant::now() + EXIT_TIMEOUT);
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }

        // Ctrl-C reaches `ssh` too, and may end it first.
        thread::sleep(POLL);
        self.interrupt.check()?;

        // A login shell may say why it refuses. Later output is only a part of some reply.
        let printed = if self.is_logged_in { messages } else { format!("{text}\n{messages}") };
        Err(self.ended(&last_lines(&printed)))
    }

    fn send_password(&mut self) -> Result<(), ApiError> {
        let password = match self.password.take() {
            Some(password) => password,
            None => {
                let prompt = format!("password for sudo on {}: ", self.destination);
                self.interrupt.ask(move || passphrase::prompt(&prompt).ok())?.ok_or_else(|| {
                    ApiError::new(
                        Code::Permission,
                        format!("sudo on {} wants a password", self.destination),
                        "there is no terminal to ask for it",
                        "run this on a terminal, or log in as root or as a user whose sudo needs no password",
                    )
                })?
            }
        };

        self.send(Cursor::new(password.clone()).chain(&b"\n"[..]))?;
        self.password = Some(password);
        Ok(())
    }

    fn has_exited(&mut self) -> bool {
        !matches!(self.ssh.try_wait(), Ok(None))
    }

    fn ended(&self, why: &str) -> ApiError {
        let destination = &self.destination;
        if self.is_logged_in {
            let what = format!("the connection to {destination} was lost");
            ApiError::new(Code::Io, what, why, "run the command again to finish")
        } else {
            let next = "make sure that plain `ssh` gives you a shell there; nothing was changed";
            ApiError::new(Code::Io, format!("cannot log in to {destination}"), why, next)
        }
    }
}

impl Drop for RemoteShell {
    fn drop(&mut self) {
        // At the end of its input, the shell removes its files and logs out.
        self.input = None;
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while !self.has_exited() && Instant::now() < deadline {
            thread::sleep(POLL);
        }

        let _ = self.ssh.kill();
        let _ = self.ssh.wait();
    }
}

/// Quotes text as one word for the shell. A line break, which would end the command, becomes a space.
pub(super) fn quote(text: &str) -> String {
    ShellWord(text.replace('\n', " ")).to_string()
}

/// The end of a program's output as one line, for an error.
pub(super) fn last_lines(text: &str) -> String {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
    if lines.is_empty() {
        return "no answer came".to_owned();
    }
    lines[lines.len().saturating_sub(QUOTED_LINES)..].join(" | ")
}

fn read_lines(pipe: impl Read + Send + 'static, kind: fn(String) -> ShellLine, lines: SyncSender<ShellLine>) {
    thread::spawn(move || {
        let mut reader = BufReader::new(pipe);
        loop {
            let mut line = Vec::new();
            let length = reader.by_ref().take(MAX_LINE_BYTES).read_until(b'\n', &mut line).unwrap_or(0);
            if length == 0 || lines.send(kind(String::from_utf8_lossy(&line).into_owned())).is_err() {
                break;
            }
        }
    });
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};

    use super::*;

    fn local_shell(profile: &str) -> Result<RemoteShell, ApiError> {
        RemoteShell::open("h2", MessageMode::InErrorsOnly, InterruptFlag::default(), |command| {
            let mut login = Command::new("sh");
            login.args(["-c", &format!("{profile}; {command}")]);
            login.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()
        })
    }

    #[test]
    fn quoted_text_stays_text_after_a_noisy_profile() {
        let mut shell = local_shell(r"printf 'hello \377'; echo there >&2").unwrap();
        let text = r#"a'b "$(exit)" `c` \n; *"#;
        let reply = shell.run(&format!("printf 'key=%s' {}; (exit 3)", quote(text))).unwrap();
        assert_eq!((reply.code, reply.value("key")), (3, Some(text)));
    }

    #[test]
    fn upload_that_fails_is_not_run_as_commands() {
        let directory = tempfile::tempdir().unwrap();
        let witness = directory.path().join("ran");
        let data = format!("\n: >{}\n", witness.display()).repeat(10_000);
        let bytes = data.len() as u64;

        let mut shell = local_shell(":").unwrap();
        assert_eq!(shell.upload("/dev/null", Cursor::new(data.clone()), bytes).unwrap().code, 0);
        assert_eq!(shell.upload("/dev/full", Cursor::new(data), bytes).unwrap().code, 1);
        assert!(shell.run("true").is_err() && !witness.exists());
    }

    #[test]
    fn login_that_ends_or_floods_is_an_error() {
        let why = |profile| local_shell(profile).err().unwrap().why;
        assert_eq!(why("echo This account is not available; exit 1"), "This account is not available");
        assert_eq!(why("exec cat /dev/zero"), "the host prints without end");
    }
}
