//! Blocking queries on parts of the catalogue. A change wakes only the clients that watch the changed part.

use std::collections::BTreeMap;
use std::time::Duration;

use overlay_services::{IndexedCatalogue, WatchScope};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::discovery::services::CatalogueView;

/// The watched parts, each with the last index sent to its waiters.
#[derive(Debug, Default)]
pub(super) struct BlockingQueries {
    parts: Mutex<BTreeMap<WatchScope, watch::Sender<u64>>>,
}

/// One blocking query. The last waiter of a part removes its entry.
struct BlockingQuery<'a> {
    waiters: &'a BlockingQueries,
    part: &'a WatchScope,
    changes: watch::Receiver<u64>,
}

impl Drop for BlockingQuery<'_> {
    fn drop(&mut self) {
        let mut parts = self.waiters.parts.lock();
        // The count still includes this waiter.
        if parts.get(self.part).is_some_and(|sender| sender.receiver_count() <= 1) {
            parts.remove(self.part);
        }
    }
}

impl BlockingQueries {
    /// Waits until the index of `part` differs from `known`, or `wait` has passed.
    pub(super) async fn wait(&self, view: &CatalogueView, part: &WatchScope, known: u64, wait: Duration) {
        let deadline = Instant::now() + wait;
        let changes = {
            let mut parts = self.parts.lock();
            // No part has index 0, so the next change always notifies.
            parts.entry(part.clone()).or_insert_with(|| watch::Sender::new(0)).subscribe()
        };
        let mut waiter = BlockingQuery { waiters: self, part, changes };
        // Check after subscribing, so that no change is missed.
        while view.load().index(part) == known {
            match timeout_at(deadline, waiter.changes.changed()).await {
                Ok(Ok(())) => {}
                Ok(Err(_)) | Err(_) => return,
            }
        }
    }

    /// Wakes the waiters of each part that changes.
    pub(super) async fn run(&self, view: &CatalogueView) {
        let mut changed = view.subscribe();
        while changed.changed().await.is_ok() {
            self.notify(&view.load());
        }
    }

    fn notify(&self, watched: &IndexedCatalogue) {
        for (part, sender) in self.parts.lock().iter() {
            let now = watched.index(part);
            sender.send_if_modified(|index| std::mem::replace(index, now) != now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_services::Catalogue;
    use overlay_services::catalogue::{HostPresence, HostPublication};
    use overlay_wire::service::{Health, Registration};
    use std::sync::Arc;

    fn says(view: &CatalogueView, services: &[(&str, u16)]) {
        let instance = |(name, port): &(&str, u16)| {
            let registration = Registration::new(name, [10, 42, 1, 4].into(), *port).complete().unwrap();
            registration.instance(|_| Health::Passing)
        };
        let voice = HostPublication {
            name: "h1".into(),
            id: "id".into(),
            addresses: Vec::new(),
            presence: HostPresence::Here,
            place: Default::default(),
            instances: services.iter().map(instance).collect(),
            definitions: BTreeMap::new(),
        };
        let before = view.load();
        let next = before.next(Arc::new(Catalogue::new(&[voice], &[], &before.catalogue)));
        view.store(next.expect("something changed"));
    }

    #[tokio::test]
    async fn change_wakes_those_who_watch_it_and_nobody_else() {
        let (view, waiters) = (CatalogueView::new(IndexedCatalogue::new(1, 1)), BlockingQueries::default());
        says(&view, &[("web", 80), ("db", 80)]);
        let part = |name: &str| WatchScope::Service(name.to_owned());
        let (web, db) = (part("web"), part("db"));
        let known = |part: &WatchScope| view.load().index(part);
        // No wait here runs out, so one that ends was woken.
        let (never, timeout) = (Duration::from_secs(3600), Duration::from_secs(30));
        let change = async {
            // The other futures are polled first, so they are waiting by now.
            tokio::task::yield_now().await;
            says(&view, &[("web", 81), ("db", 80)]);
        };
        let wait = async |part: &WatchScope| waiters.wait(&view, part, known(part), never).await;
        let work = async { tokio::join!(wait(&web), wait(&web), change) };
        tokio::select! {
            biased;
            () = wait(&db) => panic!("woken by a change of another service"),
            outcome = tokio::time::timeout(timeout, work) => assert!(outcome.is_ok(), "not both were woken"),
            () = waiters.run(&view) => unreachable!("the view lives"),
        }
        assert!(waiters.parts.lock().is_empty(), "nothing is left of those who waited");
        let old = tokio::time::timeout(timeout, waiters.wait(&view, &web, 5, never)).await;
        assert!(old.is_ok(), "who knows an old number does not wait");
        let short = Duration::from_millis(10);
        let unchanged = tokio::time::timeout(timeout, waiters.wait(&view, &db, known(&db), short)).await;
        assert!(unchanged.is_ok(), "a wait without a change runs out");
    }
}
