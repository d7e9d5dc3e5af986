//! A command that cleans up after this process, however it ends. A shell waits for a pipe to close, and then runs the command.

use std::io::{self, Read as _};
use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

/// The waiting shell. Dropping it runs the command, and waits for its end.
pub(super) struct DeferredCommand(Child);

impl DeferredCommand {
    /// The arguments of `sh` that come before the command.
    pub(super) const SCRIPT: [&str; 3] =
        ["-c", "trap '' INT TERM HUP; echo; read -r _; exec \"$@\" >/dev/null 2>&1", "sh"];

    /// Starts the shell, and returns once it waits.
    pub(super) fn start(command: &mut Command) -> io::Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut shell = Self(command.process_group(0).spawn()?);
        match shell.0.stdout.take().map(|mut stdout| stdout.read_exact(&mut [0])) {
            Some(Ok(())) => Ok(shell),
            _ => {
                let stdout =
                    shell.0.stderr.take().and_then(|stdout| io::read_to_string(stdout).ok()).unwrap_or_default();
                Err(io::Error::other(stdout.trim()))
            }
        }
    }

    pub(super) fn process_id(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for DeferredCommand {
    fn drop(&mut self) {
        // Waiting closes its input first.
        let _ = self.0.wait();
    }
}
