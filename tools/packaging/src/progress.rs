//! Shows how far a build is.
//!
//! On a terminal, cargo draws its own bar. For a log, cargo is told to draw the bar all the same, and it is turned into a line
//! now and then. Cargo has no stable interface for these counts, so the line does without them if the bar ever looks different.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _, Read, Write};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};

/// A build that ends sooner had nothing to do, and prints nothing.
const FIRST_LINE_AFTER: Duration = Duration::from_secs(3);
const LINE_EVERY: Duration = Duration::from_secs(20);

/// Runs a cargo command that compiles, and passes each line of its standard output to `on_line`.
///
/// # Errors
/// When cargo cannot be started, or its output cannot be read.
pub fn run(cargo: &mut Command, mut on_line: impl FnMut(&str)) -> Result<ExitStatus> {
    if !io::stderr().is_terminal() {
        cargo.arg("--quiet").stderr(Stdio::piped());
        cargo.env("CARGO_TERM_PROGRESS_WHEN", "always").env("CARGO_TERM_PROGRESS_WIDTH", "120");
    }
    let mut child = cargo.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().context("cargo could not be started")?;

    let output = child.stdout.take().expect("it is piped");
    let messages = child.stderr.take();
    thread::scope(|scope| {
        if let Some(messages) = messages {
            scope.spawn(|| write_log(messages, io::stderr(), FIRST_LINE_AFTER, LINE_EVERY));
        }
        BufReader::new(output).lines().try_for_each(|line| line.map(|line| on_line(&line)))
    })?;
    Ok(child.wait()?)
}

/// A time such as `2:05`.
pub fn minutes(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

/// Copies cargo's messages to a log, and replaces its bars by a line at intervals.
fn write_log(messages: impl Read + Send, mut log: impl Write, first_after: Duration, interval: Duration) {
    let began = Instant::now();
    let mut due = began + first_after;
    let mut state = "cargo is preparing the build".to_owned();

    // Cargo is silent while a large crate compiles, so the clock cannot be watched by the thread that reads.
    let (sender, receiver) = mpsc::sync_channel(0);
    thread::scope(|scope| {
        scope.spawn(move || split_pieces(messages, |piece| drop(sender.send(piece))));
        loop {
            match receiver.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(piece) if piece.ends_with('\r') => state = describe(&piece).unwrap_or(state),
                Ok(message) => drop(log.write_all(message.as_bytes())),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break,
            }
            if Instant::now() >= due {
                let _ = writeln!(log, "{:>6}  {state}", minutes(began.elapsed()));
                due = Instant::now() + interval;
            }
        }
    });
}

/// Splits a stream behind each bar, which ends in a carriage return, and behind each line.
fn split_pieces(stream: impl Read, mut on_piece: impl FnMut(String)) {
    let mut piece = Vec::new();
    for byte in BufReader::new(stream).bytes().map_while(Result::ok) {
        piece.push(byte);
        if byte == b'\r' || byte == b'\n' {
            on_piece(String::from_utf8_lossy(&piece).into_owned());
            piece.clear();
        }
    }
    if !piece.is_empty() {
        on_piece(String::from_utf8_lossy(&piece).into_owned());
    }
}

/// Puts a bar such as `[==>   ] 12/305: ring, toml` into words.
fn describe(bar: &str) -> Option<String> {
    let Some((_, counted)) = bar.split_once("] ") else {
        return bar.contains(" crate").then(|| format!("downloading {}", bar.trim()));
    };
    let (counts, crates) = counted.split_once(": ")?;
    let (done, all) = counts.trim().split_once('/')?;
    let left = all.parse::<u32>().ok()?.checked_sub(done.parse().ok()?)?;
    Some(format!("{left} of {all} steps left; compiling {}", crates.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn logged(messages: &str, first_after: Duration) -> String {
        let mut log = Vec::new();
        write_log(messages.as_bytes(), &mut log, first_after, Duration::ZERO);
        String::from_utf8(log).unwrap()
    }

    #[test]
    fn bar_becomes_a_line_and_messages_pass_whole() {
        let log = logged("[==>   ] 12/305: ring, toml     \rerror: no `;`\n  |\nunfinished", Duration::ZERO);
        assert!(log.contains("  293 of 305 steps left; compiling ring, toml\n"), "{log}");
        assert!(["error: no `;`\n", "  |\n", "unfinished"].iter().all(|message| log.contains(message)), "{log}");
        assert!(!log.contains('\r'), "{log}");
    }

    #[test]
    fn short_build_prints_only_its_messages() {
        assert_eq!(logged("[=>] 1/2: wire\rwarning: unused\n", Duration::from_secs(3600)), "warning: unused\n");
    }

    #[test]
    fn unknown_bar_is_not_described() {
        for bar in ["\r", "[=>] 3 complete; 2 pending\r", "[=>] 3/2: wire\r", "[=>] a/b: wire\r"] {
            assert_eq!(describe(bar), None, "{bar}");
        }
    }
}
