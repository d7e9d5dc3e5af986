//! Kubernetes events. They are deduplicated, queued and written by a task of their own, so a caller never waits.
//!
//! The account needs only the verb `create` on `events` of the core group. An event about an object without a namespace
//! goes to the namespace `default`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use blake2::{Blake2s256, Digest as _};
use getrandom::SysRng;
use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use k8s_openapi::jiff;
use kube::api::PostParams;
use kube::{Api, Client};
use overlay_control::api::Problem;
use parking_lot::Mutex;
use rand_core::{Rng as _, UnwrapErr};
use tokio::sync::mpsc;

use crate::api;
use crate::problems::printable;

/// The deduplication window: half of the hour for which the API server keeps an event by default.
const REPEAT: Duration = Duration::from_secs(30 * 60);
/// How many events may wait. More are dropped, and are not remembered as written.
const QUEUE_EVENTS: usize = 128;
/// Capacity of the table of recent events. New events are dropped while it is full.
const REMEMBERED_EVENTS: usize = 1024;
/// How many events are written without a pause, as in client-go.
const BURST_EVENTS: u32 = 25;
/// The time between events after a burst.
const INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait before an event is tried again while the API server is away.
const RETRY_PAUSE: Duration = Duration::from_secs(10);
/// The longest message, in bytes. With an ellipsis it stays under the API's 1,024.
const MESSAGE_BYTES: usize = 1000;

/// A digest of what makes two events the same.
type EventDigest = u64;

/// Writes events. Clones share the queue.
#[derive(Debug, Clone)]
pub(crate) struct EventRecorder {
    source: EventSource,
    queue: mpsc::Sender<Event>,
    recent: Arc<Mutex<BTreeMap<EventDigest, Instant>>>,
}

/// A reference to a Node. Its UID is its name, as in the kubelet's events, which is what `kubectl describe node` looks for.
pub(crate) fn node(name: &str) -> ObjectReference {
    ObjectReference {
        api_version: Some("v1".to_owned()),
        kind: Some("Node".to_owned()),
        name: Some(name.to_owned()),
        uid: Some(name.to_owned()),
        ..ObjectReference::default()
    }
}

impl EventRecorder {
    /// Starts the task that writes. `component` is shown as the events' origin, such as `overlay-issuer`.
    pub(crate) fn start(client: Client, component: &str, node_name: &str) -> Self {
        let (events, queue) = Self::new(component, node_name);
        tokio::spawn(write_all(client, queue));
        events
    }

    /// Makes the handle and its queue.
    pub(crate) fn new(component: &str, node_name: &str) -> (Self, mpsc::Receiver<Event>) {
        let (queue, receiver) = mpsc::channel(QUEUE_EVENTS);
        let source = EventSource { component: Some(component.to_owned()), host: Some(node_name.to_owned()) };
        (Self { source, queue, recent: Arc::default() }, receiver)
    }

    /// Writes a Normal event, unless the same one was written in the last half hour. `reason` is in UpperCamelCase.
    pub(crate) fn normal(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.enqueue(key(object, &[reason, message]), || self.event(object, "Normal", reason, message));
    }

    /// Writes a Warning event, unless the same one was written in the last half hour.
    pub(crate) fn warning(&self, object: &ObjectReference, reason: &str, message: &str) {
        self.enqueue(key(object, &[reason, message]), || self.event(object, "Warning", reason, message));
    }

    /// Writes a problem as a Warning event. Calling it for as long as the problem lasts keeps an event there.
    pub(crate) fn problem(&self, object: &ObjectReference, problem: &Problem) {
        self.recent.lock().remove(&key(object, &[&format!("{}Ended", reason(problem)), &ended(problem)]));
        self.warning(object, &reason(problem), &message(problem));
    }

    /// Writes that a problem has ended. If it begins again, that is written at once.
    pub(crate) fn problem_ended(&self, object: &ObjectReference, problem: &Problem) {
        self.recent.lock().remove(&key(object, &[&reason(problem), &message(problem)]));
        self.normal(object, &format!("{}Ended", reason(problem)), &ended(problem));
    }

    /// Writes a problem that every node sees alike. All nodes give the event the same name in the same half hour, so the
    /// API server keeps only the first.
    pub(crate) fn shared_problem(&self, object: &ObjectReference, problem: &Problem) {
        let period = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() / REPEAT.as_secs();
        let key = key(object, &[&problem.code, &problem.what, &period.to_string()]);
        self.enqueue(key, || {
            let mut event = self.event(object, "Warning", &reason(problem), &message(problem));
            event.metadata.name = Some(name(key));
            event
        });
    }

    fn enqueue(&self, key: EventDigest, event: impl FnOnce() -> Event) {
        let mut recent = self.recent.lock();
        if recent.get(&key).is_some_and(|written| written.elapsed() < REPEAT) {
            return;
        }
        recent.retain(|_, written| written.elapsed() < REPEAT);
        if recent.len() < REMEMBERED_EVENTS && self.queue.try_send(event()).is_ok() {
            recent.insert(key, Instant::now());
        }
    }

    fn event(&self, object: &ObjectReference, kind: &str, reason: &str, message: &str) -> Event {
        let now = Time(jiff::Timestamp::now());
        let namespace = object.namespace.clone().unwrap_or_else(|| "default".to_owned());
        Event {
            // The name is chosen here, so that a second attempt cannot write the event twice.
            metadata: ObjectMeta {
                name: Some(name(UnwrapErr(SysRng).next_u64())),
                namespace: Some(namespace),
                ..ObjectMeta::default()
            },
            involved_object: ObjectReference { resource_version: None, ..object.clone() },
            type_: Some(kind.to_owned()),
            reason: Some(reason.to_owned()),
            message: Some(printable(message, MESSAGE_BYTES)),
            source: Some(self.source.clone()),
            count: Some(1),
            first_timestamp: Some(now.clone()),
            last_timestamp: Some(now),
            ..Event::default()
        }
    }
}

fn name(key: EventDigest) -> String {
    format!("overlay.{key:016x}")
}

/// A hash that is stable across nodes and releases, unlike those of the standard library.
fn key(object: &ObjectReference, texts: &[&str]) -> EventDigest {
    let identity =
        [&object.kind, &object.namespace, &object.name, &object.uid].map(|part| part.as_deref().unwrap_or(""));
    let digest = Blake2s256::digest([&identity[..], texts].concat().join("\0"));
    digest.iter().take(8).fold(0, |key, byte| (key << 8) | EventDigest::from(*byte))
}

/// The reason for a problem's event: `MEMBER_DOWN` becomes `OverlayMemberDown`.
fn reason(problem: &Problem) -> String {
    let mut reason = "Overlay".to_owned();
    for word in problem.code.split('_') {
        reason.extend(word.chars().take(1).chain(word.chars().skip(1).map(|c| c.to_ascii_lowercase())));
    }
    reason
}

fn message(Problem { what, why, next, .. }: &Problem) -> String {
    // The cause is truncated first, so that the next step fits.
    format!("{what}. Why: {}. Next: {next}", printable(why, MESSAGE_BYTES.saturating_sub(what.len() + next.len() + 20)))
}

fn ended(problem: &Problem) -> String {
    format!("No longer the case: {}", problem.what)
}

async fn write_all(client: Client, mut queue: mpsc::Receiver<Event>) {
    // When the next event would be due if all had been written at the steady rate.
    let mut due = Instant::now();
    while let Some(event) = queue.recv().await {
        due = due.max(Instant::now()) + INTERVAL;
        let ahead = due.saturating_duration_since(Instant::now());
        tokio::time::sleep(ahead.saturating_sub(INTERVAL * BURST_EVENTS)).await;
        write(&client, &event).await;
    }
}

/// Writes one event. It waits out an outage, so that the events about the outage appear afterwards.
async fn write(client: &Client, event: &Event) {
    let events = Api::<Event>::namespaced(client.clone(), event.metadata.namespace.as_deref().unwrap_or_default());
    while let Err(error) = events.create(&PostParams::default(), event).await {
        match api::status_code(&error) {
            // It exists: another node or an earlier attempt wrote it.
            Some(409) => return,
            None | Some(401 | 429 | 502..=504) => tokio::time::sleep(RETRY_PAUSE).await,
            Some(_) => {
                let Problem { what, why, .. } = api::problem("create events", &error);
                return tracing::warn!(?why, event = event.message.as_deref(), "{what}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn problem() -> Problem {
        let [code, what, why, next] = ["MEMBER_DOWN", "n2 is down", "it is silent", "look there"].map(str::to_owned);
        Problem { code, what, why, next }
    }

    fn drain(queue: &mut mpsc::Receiver<Event>) -> Vec<Event> {
        std::iter::from_fn(|| queue.try_recv().ok()).collect()
    }

    #[test]
    fn lasting_problem_is_written_once_and_again_after_it_has_ended() {
        let (events, mut queue) = EventRecorder::new("overlayd", "n1");
        for _ in 0..2 {
            events.problem(&node("n1"), &problem());
            events.problem(&node("n1"), &problem());
            events.problem_ended(&node("n1"), &problem());
        }
        let written = drain(&mut queue);
        let reasons: Vec<_> = written.iter().filter_map(|event| event.reason.as_deref()).collect();
        assert_eq!(reasons, ["OverlayMemberDown", "OverlayMemberDownEnded"].repeat(2));
        assert_eq!(written[0].message.as_deref(), Some("n2 is down. Why: it is silent. Next: look there"));
    }

    #[test]
    fn shared_problem_has_one_name_on_all_nodes() {
        let name_on = |node_name, object| {
            let (events, mut queue) = EventRecorder::new("overlayd", node_name);
            events.shared_problem(&node(object), &problem());
            drain(&mut queue).remove(0).metadata.name
        };
        // The half hour may turn between two calls, but not twice.
        assert!((0..2).any(|_| name_on("n1", "a") == name_on("n2", "a")));
        assert_ne!(name_on("n1", "a"), name_on("n1", "b"));
    }

    #[test]
    fn event_that_found_the_queue_full_is_written_at_the_next_call() {
        let (events, mut queue) = EventRecorder::new("overlayd", "n1");
        let write = || (0..=QUEUE_EVENTS).for_each(|number| events.normal(&node("n1"), "Test", &number.to_string()));
        write();
        assert_eq!(drain(&mut queue).len(), QUEUE_EVENTS);
        write();
        assert_eq!(drain(&mut queue).len(), 1);
    }
}
