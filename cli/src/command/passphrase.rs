//! Reads passphrases from a file that no one else can read, or from the terminal with echo off.

use std::fs::File;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;

use overlay_config::secret;
use overlay_control::api::{ApiError, SecretText};
use overlay_control::codes::Code;
use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};
use zeroize::Zeroizing;

use crate::output::CliError;

/// The shortest passphrase accepted for a new export. Anyone who can read an export can admit any host.
const MIN_LENGTH: usize = 8;

/// Whether the passphrase is new, and so typed twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PassphraseKind {
    New,
    Known,
}

/// Reads a passphrase from a file, or asks for it on the terminal.
pub(super) fn read(file: Option<&Path>, purpose: PassphraseKind) -> Result<SecretText, CliError> {
    let passphrase = match file {
        Some(path) => from_file(path)?,
        None => ask(purpose)?,
    };
    if purpose == PassphraseKind::New && passphrase.chars().count() < MIN_LENGTH {
        return Err(usage(
            "the passphrase is too short",
            "it protects the key that admits hosts",
            "use 8 characters or more",
        )
        .into());
    }
    Ok(SecretText::new(passphrase.to_string()))
}

fn from_file(path: &Path) -> Result<Zeroizing<String>, CliError> {
    let bytes = secret::read(path).map_err(|error| {
        let next = "give a file of mode 0600 with the passphrase on its first line";
        ApiError::new(Code::Io, "cannot read the passphrase", error.to_string(), next)
    })?;
    let text = std::str::from_utf8(&bytes).ok().and_then(|text| text.lines().next()).unwrap_or_default();
    Ok(Zeroizing::new(text.to_owned()))
}

fn ask(purpose: PassphraseKind) -> Result<Zeroizing<String>, CliError> {
    let first = prompt("passphrase: ")?;
    if purpose == PassphraseKind::New && *prompt("again: ")? != *first {
        return Err(usage("the two passphrases differ", "one of them was mistyped", "try again").into());
    }
    Ok(first)
}

/// Asks on the terminal, with echo off.
pub(super) fn prompt(text: &str) -> Result<Zeroizing<String>, CliError> {
    let no_terminal = |error: String| {
        let next = "run it on a terminal, or give --passphrase-file PATH";
        CliError::from(usage("there is no terminal to ask for the passphrase", &error, next))
    };
    let terminal =
        File::options().read(true).write(true).open("/dev/tty").map_err(|error| no_terminal(error.to_string()))?;
    let before = tcgetattr(&terminal).map_err(|error| no_terminal(error.to_string()))?;
    let mut silent = before.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    // This discards what was typed so far, so it comes before the prompt.
    tcsetattr(&terminal, OptionalActions::Flush, &silent).map_err(|error| no_terminal(error.to_string()))?;
    let mut line = Zeroizing::new(String::with_capacity(256));
    let read = (&terminal).write_all(text.as_bytes()).and_then(|()| BufReader::new(&terminal).read_line(&mut line));
    // Restore echo whether or not the read succeeded.
    let restored = tcsetattr(&terminal, OptionalActions::Flush, &before);
    (&terminal).write_all(b"\n")?;
    read?;
    restored.map_err(|error| no_terminal(error.to_string()))?;
    Ok(Zeroizing::new(line.trim_end_matches(['\r', '\n']).to_owned()))
}

fn usage(what: &str, why: &str, next: &str) -> ApiError {
    ApiError::new(Code::Usage, what, why, next)
}
