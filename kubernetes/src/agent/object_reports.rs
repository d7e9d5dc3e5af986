//! Reports the objects that are not active as they were written: in every node's `status`, and as events on the objects.

use std::convert::Infallible;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::state::AgentState;
use crate::events::EventRecorder;
use crate::tables::ObjectFindings;

/// The interval between scans of changed objects. A scan visits all endpoints.
const INTERVAL: Duration = Duration::from_secs(1);
/// How often the events of unchanged findings are offered again, for those that have expired or found the queue full.
const EVENT_INTERVAL: Duration = Duration::from_secs(60);

/// Keeps the problems and events about objects up to date.
pub(super) async fn run(events: EventRecorder, state: &AgentState) -> Infallible {
    let (mut revision, mut findings) = ([0; 2], ObjectFindings::default());
    let mut next_events = Instant::now();
    loop {
        sleep(INTERVAL).await;
        if let Some(current) = changed_findings(state, &mut revision).filter(|current| *current != findings) {
            findings = current;
            state.problems.set("objects", findings.summary());
            next_events = Instant::now();
        }
        if Instant::now() < next_events || !state.writes_cluster_events() {
            continue;
        }
        next_events = Instant::now() + EVENT_INTERVAL;
        for (object, problem) in findings.by_object() {
            events.shared_problem(&object, &problem);
        }
    }
}

fn changed_findings(state: &AgentState, seen: &mut [u64; 2]) -> Option<ObjectFindings> {
    let (store, policies) = (state.store.lock(), state.policies.borrow());
    let revisions = [store.revision(), policies.revision()];
    (store.is_complete() && std::mem::replace(seen, revisions) != revisions).then(|| {
        // Policies come first, so that many flawed Services cannot hide one.
        let mut findings = ObjectFindings::default();
        policies.add_findings(&mut findings);
        store.add_findings(&mut findings);
        findings
    })
}
