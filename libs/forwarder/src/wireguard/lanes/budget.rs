//! Bounds the number of sessions over all peers.

use std::sync::Arc;

/// A limit on the permits that exist at once. Only the handshake thread takes them.
#[derive(Debug)]
pub(super) struct Budget {
    permits: Arc<()>,
    limit: usize,
}

/// Room for one session, until it is dropped.
pub(super) struct Permit {
    _token: Arc<()>,
}

impl Budget {
    pub(super) fn new(limit: usize) -> Self {
        Self { permits: Arc::default(), limit }
    }

    pub(super) fn take(&self) -> Option<Permit> {
        let taken = Arc::strong_count(&self.permits) - 1;
        (taken < self.limit).then(|| Permit { _token: Arc::clone(&self.permits) })
    }
}
