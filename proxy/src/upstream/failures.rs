//! The recent failures towards one instance, and their causes.
//!
//! Rules may speak to an instance with different settings, so each transport has failures of its own.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use overlay_routes::Reason;
use parking_lot::Mutex;

use super::connect::UpstreamTransport;
use crate::clock::now_ms;

/// The failures in a row that count as lasting, where one alone may be an accident.
const LASTING_COUNT: u32 = 3;
/// Failures within this time count once, because one broken connection may have carried many requests.
const BURST_MS: u64 = 50;
/// How long a failure is remembered if it may pass by itself, and if it points to wrong settings.
const TRANSIENT_MS: u64 = 20_000;
const MISMATCH_MS: u64 = 300_000;
/// The longest silence that a restart of overlayd explains. The packet path lets new connections wait as long.
const RESTART_MS: u64 = 15_000;
/// The most pairs of transport and reason. A further one replaces the oldest.
const MAX_STREAKS: usize = 16;
const MAX_CAUSE_BYTES: usize = 400;

#[derive(Debug, Default)]
pub(crate) struct InstanceFailures {
    /// Whether there is any streak. It spares ordinary requests the lock.
    has_streaks: AtomicBool,
    streaks: Mutex<Vec<FailureStreak>>,
    restarting_until_ms: AtomicU64,
}

/// Failures for one reason, without a response in between.
#[derive(Debug, Clone)]
pub(crate) struct FailureStreak {
    pub(crate) transport_id: u64,
    pub(crate) reason: Reason,
    /// The latest cause, short and safe to print.
    pub(crate) cause: String,
    count: u32,
    last_ms: u64,
}

impl UpstreamTransport {
    /// The id under which its failures are noted. It stands for its TLS settings, its protocol and its PROXY header.
    pub(crate) fn settings_id(&self) -> u64 {
        self.id ^ ((self.protocol as u64) << 1) ^ u64::from(self.sends_proxy_header)
    }

    /// The id under which the server errors of a login are noted. Unlike other failures, they do not end with any response.
    pub(crate) fn login_id(&self) -> u64 {
        !self.settings_id()
    }
}

impl InstanceFailures {
    /// Notes an attempt that has failed through the instance. `transport_id` is a [`UpstreamTransport::settings_id`].
    pub(crate) fn note(&self, transport_id: u64, reason: Reason, cause: &str) {
        let now_ms = now_ms();
        let mut streaks = self.streaks.lock();
        streaks.retain(|streak| !streak.has_expired(now_ms));

        if let Some(streak) =
            streaks.iter_mut().find(|streak| streak.transport_id == transport_id && streak.reason == reason)
        {
            streak.extend(cause, now_ms);
            return;
        }

        if streaks.len() == MAX_STREAKS {
            streaks.remove(0);
        }
        streaks.push(FailureStreak { transport_id, reason, cause: printable(cause), count: 1, last_ms: now_ms });
        self.has_streaks.store(true, Relaxed);

        if reason == Reason::ConnectTimeout {
            self.restarting_until_ms.store(now_ms + RESTART_MS, Relaxed);
        }
    }

    /// Notes a response. Every request calls this.
    pub(crate) fn note_response(&self, transport_id: u64) {
        if !self.has_streaks.load(Relaxed) {
            return;
        }

        let mut streaks = self.streaks.lock();
        streaks.retain(|streak| streak.transport_id != transport_id && !streak.is_unreachable());
        self.has_streaks.store(!streaks.is_empty(), Relaxed);
    }

    /// Whether attempts to connect began to time out so recently that overlayd may be restarting, on either host.
    pub(super) fn may_be_restarting(&self, now_ms: u64) -> bool {
        now_ms < self.restarting_until_ms.load(Relaxed)
    }

    /// Forgets old failures, and returns those that are worth reporting.
    pub(crate) fn lasting(&self, now_ms: u64) -> Vec<FailureStreak> {
        if !self.has_streaks.load(Relaxed) {
            return Vec::new();
        }

        let mut streaks = self.streaks.lock();
        streaks.retain(|streak| !streak.has_expired(now_ms));
        self.has_streaks.store(!streaks.is_empty(), Relaxed);

        streaks.iter().filter(|streak| streak.is_mismatch() || streak.count >= LASTING_COUNT).cloned().collect()
    }
}

impl FailureStreak {
    /// Whether the instance has accepted no connection.
    pub(crate) fn is_unreachable(&self) -> bool {
        matches!(self.reason, Reason::ConnectFailed | Reason::ConnectTimeout)
    }

    /// Whether the instance does not speak as the rule expects.
    fn is_mismatch(&self) -> bool {
        matches!(self.reason, Reason::BackendTls | Reason::BackendInvalid)
    }

    fn has_expired(&self, now_ms: u64) -> bool {
        let lifetime_ms = if self.is_mismatch() { MISMATCH_MS } else { TRANSIENT_MS };
        now_ms >= self.last_ms + lifetime_ms
    }

    fn extend(&mut self, cause: &str, now_ms: u64) {
        if now_ms >= self.last_ms + BURST_MS {
            self.cause = printable(cause);
            self.count = self.count.saturating_add(1);
            self.last_ms = now_ms;
        }
    }
}

/// Cuts a cause short, and escapes all but printable ASCII. It may quote the instance.
pub(crate) fn printable(cause: &str) -> String {
    let mut text = String::new();
    for character in cause.chars() {
        if text.len() >= MAX_CAUSE_BYTES {
            text.push_str("...");
            break;
        }

        if character == ' ' || character.is_ascii_graphic() {
            text.push(character);
        } else {
            text.extend(character.escape_default());
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostile_cause_is_escaped_and_cut() {
        assert_eq!(printable("\"a\"\n\u{1b}\u{202e}"), r#""a"\n\u{1b}\u{202e}"#);
        assert!(printable(&"\u{202e}".repeat(10_000)).len() < MAX_CAUSE_BYTES + 20);
    }

    #[tokio::test(start_paused = true)]
    async fn requests_that_fail_together_count_once() {
        let failures = InstanceFailures::default();
        for _ in 0..100 {
            failures.note(0, Reason::BackendClosed, "reset");
        }
        assert!(failures.lasting(now_ms()).is_empty());
    }
}
