//! The cause of the latest failure towards one instance.

use overlay_routes::Reason;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Failures(Mutex<Option<String>>);

impl Failures {
    /// Notes an attempt that has failed through the instance. `transport_id` stands for the rule's TLS settings.
    pub(crate) fn note(&self, _transport_id: u64, _reason: Reason, cause: &str) {
        *self.0.lock() = Some(cause.to_owned());
    }

    /// Notes a response. Every request calls this.
    pub(crate) fn note_response(&self, _transport_id: u64) {
        *self.0.lock() = None;
    }
}
