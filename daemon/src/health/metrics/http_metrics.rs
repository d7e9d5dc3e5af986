//! The HTTP server's metrics.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// Counts of HTTP responses and blocking queries.
#[derive(Debug, Default)]
pub(crate) struct HttpMetrics {
    /// Answers, by the first digit of their code: 2, 4, 5.
    answered: [AtomicU64; 3],
    /// Requests that wait for a change now.
    pub(crate) waiting: AtomicU64,
}

impl HttpMetrics {
    /// Answers so far by kind of code.
    pub(crate) fn answered(&self) -> [(&'static str, u64); 3] {
        let [good, refused, failed] = &self.answered;
        [("2xx", good), ("4xx", refused), ("5xx", failed)].map(|(name, count)| (name, count.load(Relaxed)))
    }

    pub(crate) fn waiting(&self) -> u64 {
        self.waiting.load(Relaxed)
    }

    pub(crate) fn count(&self, status: axum::http::StatusCode) {
        let index = match status.as_u16() {
            500.. => 2,
            400.. => 1,
            _ => 0,
        };
        self.answered[index].fetch_add(1, Relaxed);
    }
}
