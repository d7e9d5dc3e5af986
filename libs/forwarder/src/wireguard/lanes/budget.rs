//! Bounds the number of sessions over all peers.

use std::sync::Arc;

/// A limit on the permits that exist at once. Only the handshake thread takes them.
#[derive(Debug)]
pub(super) struct SessionBudget {
    permits: Arc<()>,
    limit: usize,
}

/// Room for one session, until it is dropped.
pub(super) struct SessionPermit {
    _token: Arc<()>,
}

impl SessionBudget {
    pub(super) fn new(limit: usize) -> Self {
        Self { permits: Arc::default(), limit }
    }

    pub(super) fn take(&self) -> Option<SessionPermit> {
        let taken = Arc::strong_count(&self.permits) - 1;
        (taken < self.limit).then(|| SessionPermit { _token: Arc::clone(&self.permits) })
    }
}
