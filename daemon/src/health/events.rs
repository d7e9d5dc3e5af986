//! The events of this daemon: one log line and one event per change of state, with its cause.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::SystemTime;

use overlay_control::Timestamp;
use overlay_control::api::{Event, Severity};
use parking_lot::Mutex;
use tokio::sync::broadcast;

/// Events a slow follower may lag behind before it loses some.
const BACKLOG: usize = 1024;
/// Past events kept for `overlayctl events`. When there are more, the oldest is dropped.
const HISTORY: usize = 1000;
/// The longest cause or subject kept of a past event, in characters. The log and followers get all of it.
const MAX_KEPT_CHARS: usize = 500;

/// Sends events to the log, the history and followers.
#[derive(Clone, Debug)]
pub(crate) struct EventLog {
    followers: broadcast::Sender<Event>,
    history: Arc<Mutex<VecDeque<Event>>>,
}

impl Default for EventLog {
    fn default() -> Self {
        Self { followers: broadcast::channel(BACKLOG).0, history: Arc::default() }
    }
}

impl EventLog {
    /// Follows events from now on.
    #[must_use]
    pub(crate) fn subscribe(&self) -> broadcast::Receiver<Event> {
        self.followers.subscribe()
    }

    /// The newest events, oldest first.
    #[must_use]
    pub(crate) fn history(&self) -> Vec<Event> {
        self.history.lock().iter().cloned().collect()
    }

    /// Records a change of state.
    pub(crate) fn record(&self, severity: Severity, kind: &str, subject: Option<&str>, cause: impl Into<String>) {
        let cause = cause.into();
        let shown = subject.unwrap_or("-");
        let message = log_message(subject, &cause);
        match severity {
            Severity::Info => tracing::info!(event = kind, subject = shown, "{message}"),
            Severity::Warn => tracing::warn!(event = kind, subject = shown, "{message}"),
            Severity::Error => tracing::error!(event = kind, subject = shown, "{message}"),
        }
        let event = Event {
            time: Timestamp::from(SystemTime::now()),
            severity,
            kind: kind.to_owned(),
            subject: subject.map(str::to_owned),
            cause,
        };
        self.keep(&event);
        // Nobody may be following.
        let _ = self.followers.send(event);
    }

    fn keep(&self, event: &Event) {
        let (subject, cause) = (event.subject.as_deref().map(shortened), shortened(&event.cause));
        let mut history = self.history.lock();
        if history.len() == HISTORY {
            history.pop_front();
        }
        history.push_back(Event { subject, cause, kind: event.kind.clone(), ..*event });
    }

    /// Records an ordinary change.
    pub(crate) fn info(&self, kind: &str, subject: Option<&str>, cause: impl Into<String>) {
        self.record(Severity::Info, kind, subject, cause);
    }

    /// Records a warning.
    pub(crate) fn warn(&self, kind: &str, subject: Option<&str>, cause: impl Into<String>) {
        self.record(Severity::Warn, kind, subject, cause);
    }
}

/// The text of an event's log line. It begins with the subject, because a cause may only say "it".
fn log_message(subject: Option<&str>, cause: &str) -> String {
    match subject {
        Some(subject) if cause.split([' ', ':']).next() != Some(subject) => format!("{subject}: {cause}"),
        _ => cause.to_owned(),
    }
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MAX_KEPT_CHARS) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_history_drops_the_oldest_and_shortens_long_causes() {
        let log = EventLog::default();
        (0..HISTORY + 1).for_each(|number| log.info("test", None, number.to_string()));
        let mut follower = log.subscribe();
        log.warn("test", None, "ü".repeat(2 * MAX_KEPT_CHARS));
        let history = log.history();
        assert_eq!((history.len(), history[0].cause.as_str()), (HISTORY, "2"));
        assert_eq!(history[HISTORY - 1].cause.chars().count(), MAX_KEPT_CHARS + 1);
        assert_eq!(follower.try_recv().expect("the new event").cause.chars().count(), 2 * MAX_KEPT_CHARS);
    }

    #[test]
    fn log_line_begins_with_its_subject_once() {
        assert_eq!(log_message(Some("h2"), "it answers"), "h2: it answers");
        assert_eq!(log_message(Some("h2"), "h2 answers"), "h2 answers");
        assert_eq!(log_message(None, "reloaded"), "reloaded");
    }
}
