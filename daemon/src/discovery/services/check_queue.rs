//! Limits how many checks run at once, for the host and for each container. A run waits until a slot is free.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::registry::DueCheck;

/// Concurrent checks on the host.
const MAX_RUNNING: usize = 256;
/// Concurrent checks per container: as many as one instance can have.
const MAX_PER_CONTAINER: usize = overlay_wire::service::MAX_CHECKS;

/// The queue for running checks. Unlike a quota, it never refuses.
#[derive(Debug)]
pub(super) struct CheckQueue {
    all: Semaphore,
    /// By the container's lease.
    per_container: Mutex<BTreeMap<u64, Arc<Semaphore>>>,
}

impl CheckQueue {
    pub(super) fn new() -> Self {
        Self { all: Semaphore::new(MAX_RUNNING), per_container: Mutex::default() }
    }

    /// Runs `probe` once a slot is free. Returns `None` as soon as the check is replaced or removed.
    pub(super) async fn run<T>(&self, due: &DueCheck, probe: impl Future<Output = T>) -> Option<T> {
        let queued = async {
            // Neither is ever closed. The share comes first, so that a container's backlog is not in the common queue.
            let _share = match due.share {
                Some(lease) => self.share(lease).acquire_owned().await.ok(),
                None => None,
            };
            let _slot = self.all.acquire().await;
            probe.await
        };
        let mut cancellation = due.cancellation.clone();
        tokio::select! {
            outcome = queued => Some(outcome),
            _ = cancellation.changed() => None,
        }
    }

    fn share(&self, lease: u64) -> Arc<Semaphore> {
        let mut per_container = self.per_container.lock();
        per_container.retain(|_, share| Arc::strong_count(share) > 1);
        Arc::clone(per_container.entry(lease).or_insert_with(|| Arc::new(Semaphore::new(MAX_PER_CONTAINER))))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures_util::FutureExt as _;
    use overlay_wire::service::{CheckProbe, TimeSpan};
    use tokio::sync::watch;

    use super::*;

    async fn never_ending(started: &Cell<usize>) {
        started.set(started.get() + 1);
        std::future::pending::<()>().await;
    }

    /// How many of `count` checks start while none of them ends.
    fn running(count: usize, share: Option<u64>) -> usize {
        let (_registry, cancellation) = watch::channel(());
        let (check, instance, service) = Default::default();
        let probe = CheckProbe::Ttl(TimeSpan::from_secs(60));
        let due = DueCheck { check, instance, share, cancellation, service, probe, timeout: Duration::ZERO };
        let (queue, started) = (CheckQueue::new(), Cell::new(0));
        let mut runs: Vec<_> = (0..count).map(|_| Box::pin(queue.run(&due, never_ending(&started)))).collect();
        assert!(runs.iter_mut().all(|run| run.now_or_never().is_none()));
        started.get()
    }

    #[test]
    fn check_beyond_256_of_the_host_or_8_of_a_container_waits() {
        assert_eq!(running(257, None), 256);
        assert_eq!(running(9, Some(1)), 8);
    }
}
