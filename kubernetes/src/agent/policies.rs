//! Follows network policies, what they select, AddressPools and EgressAddresses into the policy store, and releases new pods.

mod release;
mod sources;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::kubernetes::policy::ObjectLabels;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use self::sources::{CLUSTER_POLICY_VERSIONS, as_updates};
use super::state::AgentState;
use crate::policies::{PodDependency, PolicyStore, ReduceForPolicies, ReducedObject, WatchUpdate};
use crate::watch::{ABSENT_PAUSE, ApiWatcher, CollectionEvent, WatchLoop};
use crate::{api, edge};

/// How long a new CRD may take to be served. With several API servers, Kubernetes waits 5 s before it establishes one.
const ESTABLISHING: Duration = Duration::from_secs(15);
/// How often the server is asked for ClusterNetworkPolicies in that time.
const ESTABLISHING_PAUSE: Duration = Duration::from_millis(500);
/// How often it is asked afterwards, while the CRD exists and is not served.
const UNSERVED_PAUSE: Duration = Duration::from_secs(60);
/// How often it is asked for one of the overlay's own kinds while their CRD is missing. The manifest has both.
const MISSING_PAUSE: Duration = Duration::from_secs(20);

/// Asks the watch of a [`PodDependency`] to list again. A request is lost if the watch is listing at that moment.
#[derive(Default)]
struct RelistSignals([Notify; 4]);

impl RelistSignals {
    fn of(&self, source: PodDependency) -> &Notify {
        &self.0[source as usize]
    }
}

/// Keeps the policy store up to date.
pub(super) async fn run(watcher: &ApiWatcher, state: &AgentState) -> Infallible {
    let restarts = RelistSignals::default();
    let follower = |action, source| watcher.watch_loop(action).restarted_by(restarts.of(source));
    let others = async {
        // Lists that begin after this one show every policy that is older than a pod in it.
        state.wait_for_policies(PolicyStore::has_pods).await;
        let namespaces = follower("watch Namespaces", PodDependency::Namespaces);
        let policies = follower("watch NetworkPolicies", PodDependency::NetworkPolicies);
        let cluster_policies = follower("watch ClusterNetworkPolicies", PodDependency::ClusterPolicies);
        let egress = follower("watch EgressAddresses", PodDependency::EgressAddresses);
        let pools = watcher.watch_loop("watch AddressPools");
        let (definition, is_defined) = watch::channel(false);
        tokio::select! {
            never = namespaces.run(sources::namespaces(), into_store(state, PolicyStore::update_namespaces)) => never,
            never = policies.run(sources::network_policies(), into_store(state, PolicyStore::update_network_policies)) => never,
            never = follow_definition(watcher, &definition) => never,
            never = follow_cluster_policies(cluster_policies, state, is_defined) => never,
            never = follow_ours(egress, state, edge::EGRESS_ADDRESSES, PolicyStore::update_egress) => never,
            never = follow_ours(pools, state, edge::POOLS, PolicyStore::update_pools) => never,
            never = follow_nodes(watcher, state) => never,
            never = release::run(&watcher.client, state, &restarts) => never,
        }
    };
    let pods = watcher.watch_loop("watch this node's Pods");
    tokio::select! {
        never = pods.run(sources::pods_of(&state.node_name), into_store(state, PolicyStore::update_pods)) => never,
        never = others => never,
    }
}

fn into_store<T: 'static>(
    state: &AgentState,
    update: fn(&mut PolicyStore, WatchUpdate<T>),
) -> impl FnMut(CollectionEvent<ReducedObject<T>>) {
    as_updates(move |change| state.change_policies(|store| update(store, change)))
}

/// Follows one of the overlay's own kinds. Without its CRD there are no such objects.
async fn follow_ours<T: ReduceForPolicies + 'static>(
    mut follower: WatchLoop<'_>,
    state: &AgentState,
    plural: &'static str,
    update: fn(&mut PolicyStore, WatchUpdate<T>),
) -> Infallible {
    let mut on_event = into_store(state, update);
    let collection = sources::ours(plural);
    loop {
        let failure = match follower.list(&collection, &mut on_event).await {
            Ok(version) => follower.watch(&collection, version, &mut on_event).await,
            Err(error) if api::status_code(&error) == Some(404) => {
                state.change_policies(|store| update(store, WatchUpdate::All(BTreeMap::new(), String::new())));
                follower.report(None);
                follower.pause(MISSING_PAUSE).await;
                None
            }
            Err(error) => Some(error),
        };
        follower.recover(failure).await;
    }
}

/// Follows all nodes for as long as a rule selects any.
async fn follow_nodes(watcher: &ApiWatcher, state: &AgentState) -> Infallible {
    const ACTION: &str = "watch all Nodes";
    loop {
        state.wait_for_policies(PolicyStore::selects_nodes).await;
        tokio::select! {
            never = watcher.watch_loop(ACTION).run(sources::nodes(), into_store(state, PolicyStore::update_nodes)) => match never {},
            () = state.wait_for_policies(|store| !store.selects_nodes()) => {}
        }
        state.change_policies(PolicyStore::forget_nodes);
        state.problems.set(ACTION, Vec::new());
    }
}

/// Says whether the CRD of ClusterNetworkPolicy exists, whenever it changes. This spares the server a poll from every node.
async fn follow_definition(watcher: &ApiWatcher, is_defined: &watch::Sender<bool>) -> Infallible {
    let on_event = |change: WatchUpdate<ObjectLabels>| {
        let exists = match change {
            WatchUpdate::All(entries, _) => !entries.is_empty(),
            WatchUpdate::One(_, entry, _) => entry.is_some(),
            WatchUpdate::Bookmark(_) | WatchUpdate::Lost => return,
        };
        // One that is there may have gained a version.
        is_defined.send_if_modified(|known| std::mem::replace(known, exists) || exists);
    };
    watcher.watch_loop("watch the CRD of ClusterNetworkPolicy").run(sources::definition(), as_updates(on_event)).await
}

/// Follows ClusterNetworkPolicies in the newest version that the server has. If it has none, there are no policies.
async fn follow_cluster_policies(
    mut follower: WatchLoop<'_>,
    state: &AgentState,
    mut is_defined: watch::Receiver<bool>,
) -> Infallible {
    let mut on_event = into_store(state, PolicyStore::update_cluster_policies);
    let is_unknown = |error: &kube::Error| api::status_code(error) == Some(404);
    let mut changed_at = Instant::now();
    'again: loop {
        // The first version is tried twice, since the CRD may be upgraded between two requests.
        for version in CLUSTER_POLICY_VERSIONS.iter().chain(CLUSTER_POLICY_VERSIONS.first()) {
            let collection = sources::cluster_policies(version);
            let failure = match follower.list(&collection, &mut on_event).await {
                Err(error) if is_unknown(&error) => continue,
                Err(error) => Some(error),
                // A version that ends is not a failure. The next pass shows whether another has taken its place.
                Ok(listed) => match follower.watch(&collection, listed, &mut on_event).await {
                    Some(error) if is_unknown(&error) => {
                        sleep(ESTABLISHING_PAUSE).await;
                        None
                    }
                    failure => failure,
                },
            };
            follower.recover(failure).await;
            changed_at = Instant::now();
            continue 'again;
        }
        state.change_policies(|store| store.update_cluster_policies(WatchUpdate::All(BTreeMap::new(), String::new())));
        let (pause, problem) = match (*is_defined.borrow(), changed_at.elapsed() < ESTABLISHING) {
            (false, _) => (ABSENT_PAUSE, None),
            (true, true) => (ESTABLISHING_PAUSE, None),
            (true, false) => (UNSERVED_PAUSE, Some(unserved())),
        };
        follower.report(problem);
        tokio::select! {
            () = follower.pause(pause) => {}
            _ = is_defined.changed() => changed_at = Instant::now(),
        }
    }
}

fn unserved() -> Problem {
    Problem {
        code: ProblemCode::KubernetesApi.into(),
        what: "ClusterNetworkPolicies are not enforced".to_owned(),
        why: format!("their CRD exists, but the API server serves neither {}", CLUSTER_POLICY_VERSIONS.join(" nor ")),
        next: "install a release of the CRD that serves one of these versions".to_owned(),
    }
}
