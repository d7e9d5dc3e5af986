//! `overlay-kubernetes agent`: joins the node, supplies its overlayd with the cluster's Services and network policies, answers the
//! health checks of load balancers, and reports problems.
//!
//! Once it has started it never gives up. While the API server or overlayd is away, it reports that and keeps trying.

mod health;
mod network_list;
mod node_reports;
mod object_reports;
mod policies;
pub(crate) mod readiness;
mod rollout;
mod sender;
mod state;
#[cfg(test)]
mod tests;
mod watches;

use std::convert::Infallible;

use overlay_control::ApiError;
use overlay_control::api::ProgramMetrics;
use parking_lot::Mutex;

use self::rollout::PodRollout;
use self::state::AgentState;
use crate::api;
use crate::daemon::DaemonClient;
use crate::events::EventRecorder;
use crate::join;
use crate::migration;
use crate::settings::EnvSettings;
use crate::watch::ApiWatcher;

/// The origin that the agent's events show.
const COMPONENT: &str = "overlayd";

/// Runs the agent. All its tasks are parts of this future, so a panic in one ends the program and the kubelet restarts it.
///
/// # Errors
/// When it cannot start: there are no credentials, or its socket cannot be opened.
pub(crate) async fn run(settings: EnvSettings) -> Result<(), ApiError> {
    let client = api::connect(&settings)?;
    let listener = readiness::listen(&crate::settings::agent_socket())?;
    let state = AgentState {
        node_name: settings.node_name.clone(),
        rollout: PodRollout::of(settings.pod_id.clone()),
        ..AgentState::default()
    };
    let list = Mutex::new(Err(readiness::not_yet("the network list is not written yet")));
    let is_ready = || {
        readiness::check_has_tables(&state.daemon.borrow(), &state.problems.all())?;
        state.outage.lock().clone().map_or(Ok(()), Err)?;
        state.rollout.readiness().and(list.lock().clone())
    };
    let watcher = ApiWatcher::new(client, state.problems.clone());
    let joining = join::run(settings.clone(), watcher.clone(), DaemonClient::new(&settings.socket));
    let metrics = || {
        let problems = state.problems.all().len() as u64;
        state.rollout.should_report().then(|| ProgramMetrics { problems, ..api::metrics() })
    };
    state.store.lock().await_unmoved();
    let set_unmoved = |unmoved| state.change(|store| store.set_unmoved(unmoved));
    tokio::select! {
        never = joining => match never {},
        never = migration::follow(&watcher, set_unmoved) => match never {},
        never = network_list::run(&state, &list) => match never {},
        never = supply(&settings, &watcher, &state) => match never {},
        never = DaemonClient::new(&settings.socket).send_metrics(metrics) => match never {},
        never = health::run(health::KubeProxyPorts::STANDARD, &state) => match never {},
        never = readiness::serve(listener, is_ready) => match never {},
    }
}

/// Supplies overlayd with tables and problems, and the cluster with events.
async fn supply(settings: &EnvSettings, watcher: &ApiWatcher, state: &AgentState) -> Infallible {
    let daemon = DaemonClient::new(&settings.socket);
    // Each kind of report has its own queue, so that many bad objects cannot hold up the events about this node.
    let events = || EventRecorder::start(watcher.client.clone(), COMPONENT, &settings.node_name);
    tokio::select! {
        never = watches::run(watcher, settings, state) => never,
        never = policies::run(watcher, state) => never,
        never = sender::run(daemon.clone(), state) => never,
        never = object_reports::run(events(), state) => never,
        never = node_reports::run(daemon, events(), state) => never,
    }
}
