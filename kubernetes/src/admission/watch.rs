//! Watches the few objects that membership depends on.

use std::fmt::Debug;
use std::time::Duration;

use futures_util::StreamExt as _;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Resource};
use serde::de::DeserializeOwned;

use crate::api;
use crate::problems::Problems;

/// The first and the longest pause after a failure.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(8));

/// Passes on a watcher's events for ever. After a failure the objects are listed again, which ends the problem.
///
/// `action` completes "cannot …", and is the source of the problem.
pub(crate) async fn follow<K>(
    objects: Api<K>,
    config: watcher::Config,
    action: &'static str,
    problems: &Problems,
    mut handle: impl FnMut(Event<K>),
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let mut pause = PAUSE.0;
    loop {
        let mut events = std::pin::pin!(watcher::watcher(objects.clone(), config.clone()));
        let started = tokio::time::Instant::now();
        while let Some(event) = events.next().await {
            match event {
                Ok(event) => {
                    if matches!(event, Event::InitDone) {
                        problems.set(action, Vec::new());
                    }
                    handle(event);
                }
                // The server no longer has the changes since our last event, which is no fault.
                Err(watcher::Error::WatchError(status)) if status.code == 410 => break,
                Err(error) => {
                    problems.set(action, vec![api::watch_problem(action, error)]);
                    break;
                }
            }
        }
        pause = if started.elapsed() > PAUSE.1 { PAUSE.0 } else { (pause * 2).min(PAUSE.1) };
        tokio::time::sleep(pause).await;
    }
}

/// As [`follow`] for one object. `handle` gets `None` when the API server says that it does not exist.
pub(crate) async fn follow_one<K>(
    objects: Api<K>,
    name: &str,
    action: &'static str,
    problems: &Problems,
    mut handle: impl FnMut(Option<K>),
) where
    K: Resource + Clone + DeserializeOwned + Debug + Send + 'static,
{
    let config = api::watch_config().fields(&format!("metadata.name={name}"));
    let mut listed = None;
    let each = |event| match event {
        Event::Init => listed = None,
        Event::InitApply(object) => listed = Some(object),
        Event::InitDone => handle(listed.take()),
        Event::Apply(object) => handle(Some(object)),
        Event::Delete(_) => handle(None),
    };
    follow(objects, config, action, problems, each).await;
}
