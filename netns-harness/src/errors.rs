//! ERROR lines in the daemons' logs. ERROR means that someone must act, so such a line fails a test that does not expect it.

use std::fs::File;
use std::io::{Read as _, Seek as _, SeekFrom};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

static ONLY_PRINT: AtomicBool = AtomicBool::new(false);

/// Makes every lab of this process print unexpected ERROR lines instead of panicking; for programs that are not tests.
pub fn only_print_logged_errors() {
    ONLY_PRINT.store(true, Ordering::Relaxed);
}

/// The logs of a lab's daemons and the errors that are expected in them. Each line is looked at once.
#[derive(Debug)]
pub(crate) struct ErrorWatch(Mutex<State>);

#[derive(Debug)]
struct State {
    logs: Vec<Log>,
    expected: Vec<String>,
    /// Errors from other places than the log files, with their hosts.
    reported: Vec<(String, String)>,
}

/// The log of one host. Every run of its daemon appends to the same file.
#[derive(Debug)]
struct Log {
    host: String,
    path: PathBuf,
    checked_bytes: u64,
}

impl ErrorWatch {
    /// Watches the logs of these hosts; the files need not exist yet.
    pub(crate) fn new(logs: impl Iterator<Item = (String, PathBuf)>) -> ErrorWatch {
        let logs = logs.map(|(host, path)| Log { host, path, checked_bytes: 0 }).collect();
        ErrorWatch(Mutex::new(State { logs, expected: Vec::new(), reported: Vec::new() }))
    }

    /// Allows ERROR lines that contain this text.
    pub(crate) fn expect(&self, text: &str) {
        self.state().expected.push(text.to_owned());
    }

    /// Whether a line is allowed.
    pub(crate) fn is_expected(&self, line: &str) -> bool {
        self.state().expected.iter().any(|text| line.contains(text))
    }

    /// Adds errors of a daemon that logs elsewhere, such as to a journal; one on each line.
    pub(crate) fn report(&self, host: &str, errors: &str) {
        self.state().reported.extend(errors.lines().map(|line| (host.to_owned(), line.to_owned())));
    }

    /// A message about the unexpected ERROR lines written since the last call, if there are any.
    pub(crate) fn take_unexpected(&self) -> Option<String> {
        let State { logs, expected, reported } = &mut *self.state();
        for log in logs {
            let lines = log.new_lines();
            reported
                .extend(lines.lines().filter(|line| is_error(line)).map(|line| (log.host.clone(), line.to_owned())));
        }
        let unexpected = reported.drain(..).filter(|(_, line)| !expected.iter().any(|text| line.contains(text)));
        let found: String = unexpected.map(|(host, line)| format!("\n{host}: {line}")).collect();
        (!found.is_empty()).then(|| {
            format!("a daemon logged an ERROR or ends with a problem; a test that provokes one says so with `Lab::expect_error` or \
                 `Lab::expect_problems`:{found}")
        })
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Fails the running test with the message of [`ErrorWatch::take_unexpected`]. A second panic would abort the process, so a
/// test that is failing already only prints it.
pub(crate) fn fail_on(unexpected: Option<String>) {
    let Some(message) = unexpected else { return };
    if !std::thread::panicking() && !ONLY_PRINT.load(Ordering::Relaxed) {
        panic!("{message}");
    }
    eprintln!("{message}");
}

impl Log {
    /// The complete lines written since the last call.
    fn new_lines(&mut self) -> String {
        let mut bytes = Vec::new();
        // A host whose daemon never started has no log.
        let _ = File::open(&self.path).and_then(|mut file| {
            file.seek(SeekFrom::Start(self.checked_bytes))?;
            file.read_to_end(&mut bytes)
        });
        bytes.truncate(bytes.iter().rposition(|byte| *byte == b'\n').map_or(0, |last| last + 1));
        self.checked_bytes += bytes.len() as u64;
        String::from_utf8_lossy(&bytes).into_owned()
    }
}

/// The level follows the time. A daemon that inherits `JOURNAL_STREAM` writes journald's priority instead of both.
pub(crate) fn is_error(line: &str) -> bool {
    line.split_whitespace().nth(1) == Some("ERROR") || line.starts_with("<3>")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn only_unexpected_errors_are_reported_and_each_once() {
        let mut log = tempfile::NamedTempFile::new().expect("a file");
        let watch = ErrorWatch::new([("h1".to_owned(), log.path().to_owned())].into_iter());
        let mut append = |text: &str| log.write_all(text.as_bytes()).expect("room");
        watch.expect("revoked");
        append("12:00:00Z  WARN no ERROR here\n12:00:01Z ERROR this host is revoked\n12:00:02Z ERROR half a");
        assert_eq!(watch.take_unexpected(), None);
        append(" line\n<3>for journald\n");
        let message = watch.take_unexpected().expect("two errors");
        assert!(message.ends_with(":\nh1: 12:00:02Z ERROR half a line\nh1: <3>for journald"), "{message}");
        assert_eq!(watch.take_unexpected(), None);
        watch.report("h2", "this host is revoked\nfrom the journal\n");
        assert!(watch.take_unexpected().expect("an error").ends_with(":\nh2: from the journal"));
    }
}
