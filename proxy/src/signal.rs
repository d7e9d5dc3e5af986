//! A flag that is raised once, and that tasks can test or wait for.

use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;

use tokio::sync::Notify;

#[derive(Debug, Default)]
pub(crate) struct OnceSignal {
    is_raised: AtomicBool,
    waiters: Notify,
}

impl OnceSignal {
    pub(crate) fn raise(&self) {
        self.is_raised.store(true, SeqCst);
        self.waiters.notify_waiters();
    }

    pub(crate) fn is_raised(&self) -> bool {
        self.is_raised.load(SeqCst)
    }

    /// Runs a future; `None` if the signal is raised while that waits.
    pub(crate) async fn unless_raised<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = future => Some(output),
            () = self.raised() => None,
        }
    }

    /// Returns once it has been raised.
    pub(crate) async fn raised(&self) {
        let notified = self.waiters.notified();
        if !self.is_raised() {
            notified.await;
        }
    }
}
