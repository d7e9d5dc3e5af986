//! Lists and watches one collection. Unlike kube's watcher, it tells up to which `resourceVersion` it has seen every change.
//!
//! A list is handed on only when it is complete. After a failure the objects are listed again.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use kube::Client;
use kube::api::WatchEvent;
use overlay_control::api::Problem;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, sleep_until};

use super::collection::Collection;
use crate::agent::state::State;
use crate::agent::watches::{FIRST_PAUSE, MAX_PAUSE, PROOF, spread};
use crate::api;
use crate::policies::{News, Object, PolicyStore, Reduce};

/// Why a watch has ended: by an error, or on request.
pub(super) type Failure = Option<kube::Error>;

/// Follows one kind of object through failures.
pub(super) struct Follower<'a> {
    client: &'a Client,
    state: &'a State,
    /// Completes "cannot …", and names the source of its problems.
    action: &'static str,
    /// Interrupts a watch or a pause.
    restart: Option<&'a Notify>,
    /// The pause after the next failure.
    next_pause: Duration,
}

impl<'a> Follower<'a> {
    pub(super) fn new(client: &'a Client, state: &'a State, action: &'static str) -> Self {
        Self { client, state, action, restart: None, next_pause: FIRST_PAUSE }
    }

    pub(super) fn restarted_by(self, restart: &'a Notify) -> Self {
        Self { restart: Some(restart), ..self }
    }

    /// Follows a collection into the store.
    pub(super) async fn run<T: Reduce + 'static>(
        mut self,
        collection: Collection,
        update: fn(&mut PolicyStore, News<T>),
    ) -> Infallible {
        let state = self.state;
        loop {
            let failure = self.follow(&collection, &|news| state.change_policies(|store| update(store, news))).await;
            self.recover(failure).await;
        }
    }

    /// Lists and watches until something fails.
    pub(super) async fn follow<T: Reduce + 'static>(
        &mut self,
        collection: &Collection,
        tell: &dyn Fn(News<T>),
    ) -> Failure {
        match self.list(collection, tell).await {
            Ok(version) => self.watch(collection, version, tell).await,
            Err(error) => Some(error),
        }
    }

    /// Lists, and returns the `resourceVersion` to watch from.
    pub(super) async fn list<T: Reduce>(
        &self,
        collection: &Collection,
        tell: &dyn Fn(News<T>),
    ) -> kube::Result<String> {
        let mut entries = BTreeMap::new();
        let version = collection.list(self.client, |Object { key, entry }| drop(entries.insert(key, entry))).await?;
        tell(News::All(entries, version.clone()));
        Ok(version)
    }

    /// Watches until something fails.
    pub(super) async fn watch<T: Reduce + 'static>(
        &mut self,
        collection: &Collection,
        version: String,
        tell: &dyn Fn(News<T>),
    ) -> Failure {
        let (client, restart) = (self.client, self.restart);
        let prove = async {
            sleep(PROOF).await;
            self.report(None);
            self.next_pause = FIRST_PAUSE;
            std::future::pending().await
        };
        let failure = tokio::select! {
            outcome = relay(client, collection, version, tell) => outcome.err(),
            () = requested(restart) => None,
            () = prove => None,
        };
        tell(News::Lost);
        failure
    }

    /// Reports a failure, and waits until it is time for the next attempt.
    pub(super) async fn recover(&mut self, failure: Failure) {
        let Some(error) = failure else { return };
        // 410 means that the server no longer has the changes since our version. That is routine.
        if api::status_code(&error) != Some(410) {
            self.report(Some(api::problem(self.action, &error)));
        }
        self.pause(self.next_pause).await;
        self.next_pause = (self.next_pause * 2).min(MAX_PAUSE);
    }

    /// Waits for at most this long.
    pub(super) async fn pause(&self, longest: Duration) {
        tokio::select! {
            () = sleep(spread(longest)) => {}
            () = requested(self.restart) => {}
        }
    }

    pub(super) fn report(&self, problem: Option<Problem>) {
        self.state.problems.set(self.action, Vec::from_iter(problem));
    }
}

async fn requested(restart: Option<&Notify>) {
    match restart {
        Some(restart) => restart.notified().await,
        None => std::future::pending().await,
    }
}

/// Hands on every change after `version`, through one watch after another.
async fn relay<T: Reduce + 'static>(
    client: &Client,
    collection: &Collection,
    mut version: String,
    tell: &dyn Fn(News<T>),
) -> kube::Result<Infallible> {
    loop {
        let began = Instant::now();
        let mut events = collection.watch::<Object<T>>(client, &version).await?;
        while let Some(event) = events.try_next().await? {
            let news = match event {
                WatchEvent::Added(Object { key, entry }) | WatchEvent::Modified(Object { key, entry }) => {
                    version.clone_from(&entry.version);
                    News::One(key, Some(entry), version.clone())
                }
                WatchEvent::Deleted(Object { key, entry }) => {
                    version = entry.version;
                    News::One(key, None, version.clone())
                }
                WatchEvent::Bookmark(bookmark) => {
                    version = bookmark.metadata.resource_version;
                    News::Bookmark(version.clone())
                }
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            };
            if version.is_empty() {
                return Err(kube::Error::SerdeError(serde::de::Error::missing_field("resourceVersion")));
            }
            tell(news);
        }
        // A proxy that ends every watch at once must not make this spin.
        sleep_until(began + FIRST_PAUSE).await;
    }
}
