//! Writes this node's problems, the agent's and overlayd's, as events on its Node: a warning while one lasts, and an event
//! when it ends.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use overlay_control::api::{Problem, Status, call};
use overlay_control::{ApiError, Code, INSTALL_TABLES, ProblemCode};

use super::state::AgentState;
use crate::daemon::DaemonClient;
use crate::events::{self, EventRecorder};

/// How often overlayd is asked for its status.
const INTERVAL: Duration = Duration::from_secs(3);
/// How long a problem must last to get an event. Shorter ones are part of every start.
const GRACE: Duration = Duration::from_secs(5);
/// For how many peers a node writes events. One fault can affect all its peers.
const MAX_PEER_PROBLEMS: usize = 5;

/// A problem, and the peer that it is about, if any.
type NodeProblem = (Option<String>, Problem);

/// Keeps the Node's events up to date.
pub(super) async fn run(daemon: DaemonClient, events: EventRecorder, state: &AgentState) -> Infallible {
    let node = events::node(&state.node_name);
    let mut tracker = ProblemTracker::default();
    let mut of_daemon = Vec::new();
    loop {
        tokio::time::sleep(INTERVAL).await;
        if !state.rollout.should_report() {
            continue;
        }
        let underlay_problem = state.store.lock().bad_underlay().map(bad_underlay);
        state.problems.set("annotation", Vec::from_iter(underlay_problem));
        // The problems of a daemon that does not answer are not known to have ended.
        if let Ok(status) = daemon.call(call::Status).await {
            of_daemon = problems_of(*status);
        }
        let speaks_for_cluster = state.writes_cluster_events();
        let of_agent = state.problems.all().into_iter().map(|problem| (None, problem));
        let current = of_agent.chain(of_daemon.iter().cloned()).filter(|(_, problem)| {
            match ProblemCode::from_name(&problem.code) {
                // These have events on their own objects.
                Some(ProblemCode::KubernetesObject | ProblemCode::KubernetesPolicy) => false,
                // Every node sees a member that is down.
                Some(ProblemCode::MemberDown | ProblemCode::MemberUnheard) => speaks_for_cluster,
                _ if is_about_an_address(problem) => speaks_for_cluster,
                _ => true,
            }
        });
        let now = Instant::now();
        for problem in tracker.replace(current, now) {
            events.problem_ended(&node, &problem);
        }
        for problem in tracker.lasting(now) {
            events.problem(&node, problem);
        }
        *state.outage.lock() = tracker.lasting(now).find_map(outage);
    }
}

/// The error for a problem with which no pod of the node works. A closed forward chain is none, because it may have holes that are not understood.
fn outage(problem: &Problem) -> Option<ApiError> {
    let Problem { code, what, why, next } = problem;
    let lacks_tables = [what, why].iter().any(|text| text.contains(INSTALL_TABLES));
    (lacks_tables || code == ProblemCode::ArpIgnore.name())
        .then(|| ApiError::new(Code::NotReady, "this node's pods have no network", format!("{what}: {why}"), next))
}

fn bad_underlay(text: &str) -> Problem {
    Problem {
        code: ProblemCode::KubernetesSettings.into(),
        what: "the annotation overlay/underlay-address of this Node is ignored".to_owned(),
        why: format!("{text:?} is not an address that other nodes can send to, or a list of them"),
        next: "correct it; until then tunnels use the InternalIP".to_owned(),
    }
}

/// Replaces the advice for a member that does not answer, which assumes a shell on a host with systemd.
fn for_pods(problem: Problem) -> Problem {
    let next = "see its pod with `kubectl -n overlay-system get pods -o wide`, and let UDP port 51821 through between the \
                nodes; delete the Node if it is gone for good";
    let is_meant = [ProblemCode::MemberDown, ProblemCode::MemberUnheard].iter().any(|it| it.name() == problem.code);
    if is_meant { Problem { next: next.to_owned(), ..problem } } else { problem }
}

/// Whether a problem is about an edge address. Every node has those, and their texts may differ only in the address.
fn is_about_an_address(problem: &Problem) -> bool {
    use ProblemCode::{AddressInUse, AddressInvalid, AddressSplit, AddressUnannounced};
    matches!(
        ProblemCode::from_name(&problem.code),
        Some(AddressInUse | AddressInvalid | AddressSplit | AddressUnannounced)
    )
}

fn problems_of(status: Status) -> Vec<NodeProblem> {
    let of_peers = status
        .peers
        .into_iter()
        .flat_map(|peer| peer.problems.into_iter().map(move |problem| (Some(peer.name.clone()), for_pods(problem))));
    status.problems.into_iter().map(|problem| (None, problem)).chain(of_peers.take(MAX_PEER_PROBLEMS)).collect()
}

/// Follows problems over time. One whose text changes only in its numbers, such as a duration, stays the same problem.
#[derive(Debug, Default)]
struct ProblemTracker {
    /// By code, peer and text. Only the text about an edge address keeps its digits.
    problems: BTreeMap<(String, Option<String>, String), TrackedProblem>,
}

#[derive(Debug)]
struct TrackedProblem {
    /// The problem as its event reported it.
    problem: Problem,
    since: Instant,
    has_event: bool,
}

impl ProblemTracker {
    /// Replaces the current problems. Returns those that have ended after they got an event.
    fn replace(&mut self, current: impl Iterator<Item = NodeProblem>, now: Instant) -> Vec<Problem> {
        let mut former = std::mem::take(&mut self.problems);
        for (peer, problem) in current {
            let keeps_digits = is_about_an_address(&problem);
            let text = problem.what.replace(|c: char| c.is_ascii_digit() && !keeps_digits, "");
            let key = (problem.code.clone(), peer, text);
            let tracked = match former.remove(&key) {
                Some(tracked) if tracked.has_event => tracked,
                other => {
                    TrackedProblem { problem, since: other.map_or(now, |tracked| tracked.since), has_event: false }
                }
            };
            self.problems.entry(key).or_insert(tracked);
        }
        former.into_values().filter(|tracked| tracked.has_event).map(|tracked| tracked.problem).collect()
    }

    /// The problems that need an event.
    fn lasting(&mut self, now: Instant) -> impl Iterator<Item = &Problem> {
        self.problems.values_mut().filter(move |tracked| now >= tracked.since + GRACE).map(|tracked| {
            tracked.has_event = true;
            &tracked.problem
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The texts of the lasting and of the ended problems.
    fn step(tracker: &mut ProblemTracker, now: Instant, current: &[(&str, &str)]) -> (Vec<String>, Vec<String>) {
        let found = current.iter().map(|(peer, what)| {
            let problem =
                Problem { code: "CODE".into(), what: (*what).into(), why: String::new(), next: String::new() };
            (Some((*peer).to_owned()), problem)
        });
        let ended = tracker.replace(found, now).into_iter().map(|problem| problem.what).collect();
        (tracker.lasting(now).map(|problem| problem.what.clone()).collect(), ended)
    }

    #[test]
    fn brief_problem_gets_no_events() {
        let (mut tracker, start) = (ProblemTracker::default(), Instant::now());
        assert_eq!(step(&mut tracker, start, &[("n2", "down")]), (vec![], vec![]));
        assert_eq!(step(&mut tracker, start + GRACE, &[]), (vec![], vec![]));
    }

    #[test]
    fn problems_of_two_addresses_get_an_event_each() {
        let problem = |what: &str| {
            let code = ProblemCode::AddressInUse.into();
            (None, Problem { code, what: what.into(), why: String::new(), next: String::new() })
        };
        let (mut tracker, start) = (ProblemTracker::default(), Instant::now());
        tracker.replace(["192.0.2.8 of web-1", "192.0.2.9 of web-2"].map(problem).into_iter(), start);
        assert_eq!(tracker.lasting(start + GRACE).count(), 2);
    }

    #[test]
    fn problem_with_a_growing_duration_keeps_its_text_and_ends_once() {
        let (mut tracker, start) = (ProblemTracker::default(), Instant::now());
        step(&mut tracker, start, &[("n2", "n2 silent for 1 s"), ("n3", "n3 silent for 1 s")]);
        let (lasting, _) =
            step(&mut tracker, start + GRACE, &[("n2", "n2 silent for 6 s"), ("n3", "n3 silent for 6 s")]);
        assert_eq!(lasting.len(), 2);
        let expected = (vec!["n2 silent for 6 s".to_owned()], vec!["n3 silent for 6 s".to_owned()]);
        assert_eq!(step(&mut tracker, start + GRACE * 2, &[("n2", "n2 silent for 11 s")]), expected);
    }

    #[test]
    fn node_is_not_ready_while_nft_cannot_install_the_tables() {
        let crashed =
            |what| Problem { why: format!("nft was killed by signal 11 while trying to {what}"), ..bad_underlay("") };
        assert!(outage(&crashed(INSTALL_TABLES)).is_some_and(|it| it.why.contains("signal 11")));
        assert_eq!(outage(&crashed("list the rules")), None);
    }
}
