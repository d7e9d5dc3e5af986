//! How long a request, a response or a tunnel goes on after its instance has ended.
//!
//! One that still flows is cut only by the rule's `drain_timeout`. A silent one is cut, because its instance may hang or be gone.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::pool::UpstreamInstance;

/// The longest silence of an instance that may still be running. Event streams and WebSockets usually send a heartbeat every 15 to 30 s.
const RUNNING_SILENCE: Duration = Duration::from_secs(35);
/// The same for one that is not. The bytes that have arrived still reach the client.
const DEAD_SILENCE: Duration = Duration::from_millis(250);

/// The limits that apply from an instance's end on.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DrainLimits {
    began: Instant,
    silence: Duration,
    drain_timeout: Option<Duration>,
}

impl DrainLimits {
    /// Begins now.
    pub(crate) fn new(instance: &UpstreamInstance, drain_timeout: Option<Duration>) -> Self {
        let silence = if instance.may_be_running.load(Relaxed) { RUNNING_SILENCE } else { DEAD_SILENCE };
        Self { began: Instant::now(), silence, drain_timeout }
    }

    /// Returns the time of the cut, if nothing passes in either direction after `active`.
    pub(crate) fn deadline(&self, active: Instant) -> Instant {
        let silent = active.max(self.began) + self.silence;
        self.drain_timeout.map_or(silent, |timeout| silent.min(self.began + timeout))
    }
}
