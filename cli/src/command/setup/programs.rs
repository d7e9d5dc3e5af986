//! Runs the host's own programs, without a shell and with their messages in English.

use std::io::{BufRead as _, BufReader};
use std::path::PathBuf;
use std::process::{Command, Stdio};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;

/// Directories that are searched after `PATH`, which lacks some of them under `su` and cron.
const SYSTEM_DIRECTORIES: [&str; 6] = ["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"];

pub(super) fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// Runs a command that is written as [`words`], and returns its output.
pub(super) fn run(line: &str) -> Result<String, ApiError> {
    let output = command(line).output().map_err(|error| failure(line, error))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }

    let complaint = String::from_utf8_lossy(&output.stderr).trim().replace('\n', "; ");
    Err(if complaint.is_empty() { failure(line, output.status) } else { failure(line, complaint) })
}

/// Runs a command whose output may be too large to keep, such as a router's table.
pub(super) fn read_lines(line: &str, mut take: impl FnMut(&str)) -> Result<(), ApiError> {
    let spawned = command(line).stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
    let mut child = spawned.map_err(|error| failure(line, error))?;

    let output = BufReader::new(child.stdout.take().expect("the output is a pipe"));
    for bytes in output.split(b'\n').map_while(Result::ok) {
        take(&String::from_utf8_lossy(&bytes));
    }

    let status = child.wait().map_err(|error| failure(line, error))?;
    if status.success() { Ok(()) } else { Err(failure(line, status)) }
}

/// Splits a line into words. Text in single quotes is one word.
pub(super) fn words(line: &str) -> Vec<&str> {
    let mut words = Vec::new();
    for (index, part) in line.split('\'').enumerate() {
        if index % 2 == 1 {
            words.push(part);
        } else {
            words.extend(part.split_whitespace());
        }
    }
    words
}

fn find(program: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let directories = std::env::split_paths(&path).chain(SYSTEM_DIRECTORIES.map(PathBuf::from));
    directories.map(|directory| directory.join(program)).find(|file| file.is_absolute() && file.is_file())
}

fn command(line: &str) -> Command {
    let mut words = words(line).into_iter();
    let program = words.next().unwrap_or_default();

    let mut command = Command::new(find(program).unwrap_or_else(|| program.into()));
    command.args(words).env("LC_ALL", "C").env_remove("LANGUAGE").stdin(Stdio::null());
    command
}

fn failure(line: &str, why: impl ToString) -> ApiError {
    ApiError::new(Code::Io, format!("`{line}` failed"), why.to_string(), "correct what keeps that command from working")
}
