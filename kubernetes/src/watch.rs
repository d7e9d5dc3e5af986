//! Lists and watches collections, with as little load on the API server as its failures allow.
//!
//! After a failure a watch resumes where it was. The objects are fetched again only if the server no longer has the changes since then,
//! which is usual after its restart, or has gone back to an older state. They are then streamed from its cache where it can do that.

mod collection;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use k8s_openapi::api::core::v1::Node;
use kube::api::WatchEvent;
use kube::{Client, Resource};
use overlay_control::api::Problem;
use serde::de::DeserializeOwned;
use tokio::sync::{Mutex, Notify};
use tokio::time::{Instant, sleep, sleep_until};

pub(crate) use self::collection::ResourceCollection;
use crate::api::{self, spread};
use crate::problems::ProblemRegistry;

/// The pause after a first failure. It doubles with each further one.
pub(crate) const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// How often a server that lacks a kind is asked again. It may have been upgraded.
pub(crate) const ABSENT_PAUSE: Duration = Duration::from_secs(600);
/// The longest pause between attempts.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How long a watch must last before a failure counts as over. A role may allow only the list.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long one reading of the server's version serves all watches. They resume within [`MAX_PAUSE`] of each other.
const VERSION_SERVES_FOR: Duration = Duration::from_secs(20);

/// An update about a collection. The objects of a list count only once it is complete.
#[derive(Debug)]
pub(crate) enum CollectionEvent<T> {
    /// A list begins.
    Init,
    InitApply(T),
    /// The list is complete, at this `resourceVersion`.
    InitDone(String),
    Apply(T),
    Delete(T),
    /// Nothing else has changed up to this `resourceVersion`.
    Bookmark(String),
    /// The watch has failed.
    Lost,
}

/// An object that can be watched.
pub(crate) trait HasResourceVersion: DeserializeOwned + Clone + 'static {
    /// Its `resourceVersion`.
    fn version(&self) -> &str;
}

impl<K: Resource + DeserializeOwned + Clone + 'static> HasResourceVersion for K {
    fn version(&self) -> &str {
        self.meta().resource_version.as_deref().unwrap_or_default()
    }
}

/// Why a watch has ended: by an error, or because the objects are to be listed again.
pub(crate) type WatchEnd = Option<kube::Error>;

/// The API server, as all watches of a program share it.
#[derive(Clone)]
pub(crate) struct ApiWatcher {
    pub(crate) client: Client,
    pub(crate) problems: ProblemRegistry,
    /// The server's version as it was last read, and when that was.
    latest: Arc<Mutex<Option<(u128, Instant)>>>,
}

impl ApiWatcher {
    pub(crate) fn new(client: Client, problems: ProblemRegistry) -> Self {
        Self { client, problems, latest: Arc::default() }
    }

    /// `action` completes "cannot …", and names the source of its problems.
    pub(crate) fn watch_loop(&self, action: &'static str) -> WatchLoop<'_> {
        WatchLoop { watcher: self, action, restart: None, next_pause: FIRST_PAUSE, has_listed: false }
    }

    /// Follows the one object of a collection. `handle` gets `None` when the API server says that it does not exist.
    pub(crate) async fn follow_one<T: HasResourceVersion>(
        &self,
        collection: ResourceCollection,
        action: &'static str,
        mut handle: impl FnMut(Option<T>),
    ) -> Infallible {
        let mut listed = None;
        let each = |event| match event {
            CollectionEvent::Init => listed = None,
            CollectionEvent::InitApply(object) => listed = Some(object),
            CollectionEvent::InitDone(_) => handle(listed.take()),
            CollectionEvent::Apply(object) => handle(Some(object)),
            CollectionEvent::Delete(_) => handle(None),
            CollectionEvent::Bookmark(_) | CollectionEvent::Lost => {}
        };
        self.watch_loop(action).run(collection, each).await
    }

    /// Whether the server is known to have got as far as a version. One that was restored from a backup would accept the watch, and
    /// stay silent.
    async fn has_reached(&self, version: &str) -> kube::Result<bool> {
        let (Ok(version), mut latest) = (version.parse::<u128>(), self.latest.lock().await) else { return Ok(false) };
        if !latest.is_some_and(|(known, at)| known >= version && at.elapsed() < VERSION_SERVES_FOR) {
            let read = ResourceCollection::of::<Node>().latest_version(&self.client).await?;
            *latest = read.parse().ok().map(|known| (known, Instant::now()));
        }
        Ok(latest.is_some_and(|(known, _)| known >= version))
    }
}

/// Follows one kind of object through failures.
pub(crate) struct WatchLoop<'a> {
    watcher: &'a ApiWatcher,
    action: &'static str,
    /// Interrupts a watch or a pause.
    restart: Option<&'a Notify>,
    /// The pause after the next failure.
    next_pause: Duration,
    has_listed: bool,
}

impl<'a> WatchLoop<'a> {
    pub(crate) fn restarted_by(self, restart: &'a Notify) -> Self {
        Self { restart: Some(restart), ..self }
    }

    /// Passes on the events of a collection for ever.
    pub(crate) async fn run<T: HasResourceVersion>(
        mut self,
        collection: ResourceCollection,
        mut on_event: impl FnMut(CollectionEvent<T>),
    ) -> Infallible {
        loop {
            let failure = self.follow(&collection, &mut on_event).await;
            self.recover(failure).await;
        }
    }

    /// Lists and watches until the objects have to be listed again.
    pub(crate) async fn follow<T: HasResourceVersion>(
        &mut self,
        collection: &ResourceCollection,
        on_event: &mut impl FnMut(CollectionEvent<T>),
    ) -> WatchEnd {
        match self.list(collection, on_event).await {
            Ok(version) => self.watch(collection, version, on_event).await,
            Err(error) => Some(error),
        }
    }

    /// Fetches all objects, and returns the `resourceVersion` to watch from.
    pub(crate) async fn list<T: HasResourceVersion>(
        &mut self,
        collection: &ResourceCollection,
        on_event: &mut impl FnMut(CollectionEvent<T>),
    ) -> kube::Result<String> {
        let (client, mut streamed) = (&self.watcher.client, None);
        // Nodes start at different times, but all of them come back together after a failure of the server.
        if self.has_listed {
            on_event(CollectionEvent::Init);
            streamed = collection.stream(client, |object| on_event(CollectionEvent::InitApply(object))).await?;
        }
        let version = match streamed {
            Some(version) => version,
            None => {
                on_event(CollectionEvent::Init);
                collection.list(client, |object| on_event(CollectionEvent::InitApply(object))).await?
            }
        };
        self.has_listed = true;
        on_event(CollectionEvent::InitDone(version.clone()));
        Ok(version)
    }

    /// Watches, and resumes after failures, until the objects have to be listed again.
    pub(crate) async fn watch<T: HasResourceVersion>(
        &mut self,
        collection: &ResourceCollection,
        mut version: String,
        on_event: &mut impl FnMut(CollectionEvent<T>),
    ) -> WatchEnd {
        let (watcher, restart, mut resumed_at) = (self.watcher, self.restart, None::<String>);
        loop {
            let accepted = Notify::new();
            let prove = async {
                accepted.notified().await;
                sleep(STABLE_AFTER).await;
                if let Some(version) = &resumed_at {
                    match watcher.has_reached(version).await {
                        Ok(true) => {}
                        outcome => return outcome.err(),
                    }
                }
                resumed_at = None;
                self.report(None);
                self.next_pause = FIRST_PAUSE;
                std::future::pending().await
            };
            let failure = tokio::select! {
                outcome = relay((&watcher.client, collection), &mut version, &accepted, on_event) => outcome.err(),
                () = requested(restart) => None,
                failure = prove => failure,
            };
            on_event(CollectionEvent::Lost);
            // A server that cannot be reached, is overloaded or has not read its roles yet says nothing about the version.
            let is_passing = |error: &kube::Error| match api::status_code(error) {
                None => !matches!(error, kube::Error::SerdeError(_)),
                Some(code) => matches!(code, 401 | 403 | 429 | 500..=503),
            };
            if !failure.as_ref().is_some_and(is_passing) {
                return failure;
            }
            resumed_at.get_or_insert_with(|| version.clone());
            self.recover(failure).await;
        }
    }

    /// Reports a failure, and waits until it is time for the next attempt.
    pub(crate) async fn recover(&mut self, failure: WatchEnd) {
        let Some(error) = failure else { return };
        // 410 means that the server no longer has the changes since our version. That is routine.
        if api::status_code(&error) != Some(410) {
            self.report(Some(api::problem(self.action, &error)));
        }
        self.pause(self.next_pause).await;
        self.next_pause = (self.next_pause * 2).min(MAX_PAUSE);
    }

    /// Waits for at most this long.
    pub(crate) async fn pause(&self, longest: Duration) {
        tokio::select! {
            () = sleep(spread(longest)) => {}
            () = requested(self.restart) => {}
        }
    }

    pub(crate) fn report(&self, problem: Option<Problem>) {
        self.watcher.problems.set(self.action, Vec::from_iter(problem));
    }
}

async fn requested(restart: Option<&Notify>) {
    match restart {
        Some(restart) => restart.notified().await,
        None => std::future::pending().await,
    }
}

/// Hands on every change after `version`, through one watch after another, and keeps `version` up to date.
async fn relay<T: HasResourceVersion>(
    (client, collection): (&Client, &ResourceCollection),
    version: &mut String,
    accepted: &Notify,
    on_event: &mut impl FnMut(CollectionEvent<T>),
) -> kube::Result<Infallible> {
    loop {
        let began = Instant::now();
        let mut events = collection.watch::<T>(client, version).await?;
        accepted.notify_one();
        while let Some(event) = events.try_next().await? {
            let (reached, event) = match event {
                WatchEvent::Added(object) | WatchEvent::Modified(object) => {
                    (object.version().to_owned(), CollectionEvent::Apply(object))
                }
                WatchEvent::Deleted(object) => (object.version().to_owned(), CollectionEvent::Delete(object)),
                WatchEvent::Bookmark(mark) => {
                    (mark.metadata.resource_version.clone(), CollectionEvent::Bookmark(mark.metadata.resource_version))
                }
                WatchEvent::Error(status) => return Err(kube::Error::Api(status)),
            };
            if reached.is_empty() {
                return Err(kube::Error::SerdeError(serde::de::Error::missing_field("resourceVersion")));
            }
            *version = reached;
            on_event(event);
        }
        // A proxy that ends every watch at once must not make this spin.
        sleep_until(began + FIRST_PAUSE).await;
    }
}
