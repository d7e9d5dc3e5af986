//! Follows network policies, what they select, AddressPools and EgressAddresses into the policy store, and releases new pods.

mod collection;
mod follower;
mod release;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use kube::Client;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::kubernetes::policy::ObjectLabels;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use self::collection::{CLUSTER_POLICY_VERSIONS, Collection};
use self::follower::Follower;
use super::state::State;
use super::watches::ABSENT_PAUSE;
use crate::policies::{News, PolicyStore, Reduce, Source};
use crate::{api, edge};

/// How long a new CRD may take to be served. With several API servers, Kubernetes waits 5 s before it establishes one.
const ESTABLISHING: Duration = Duration::from_secs(15);
/// How often the server is asked for ClusterNetworkPolicies in that time.
const ESTABLISHING_PAUSE: Duration = Duration::from_millis(500);
/// How often it is asked afterwards, while the CRD exists and is not served.
const UNSERVED_PAUSE: Duration = Duration::from_secs(60);
/// How often it is asked for one of the overlay's own kinds while their CRD is missing. The manifest has both.
const MISSING_PAUSE: Duration = Duration::from_secs(20);

/// Asks the watch of a [`Source`] to list again. A request is lost if the watch is listing at that moment.
#[derive(Default)]
struct Restarts([Notify; 4]);

impl Restarts {
    fn of(&self, source: Source) -> &Notify {
        &self.0[source as usize]
    }
}

/// Keeps the policy store up to date.
pub(super) async fn run(client: &Client, state: &State) -> Infallible {
    let restarts = Restarts::default();
    let follower = |action, source| Follower::new(client, state, action).restarted_by(restarts.of(source));
    let others = async {
        // Lists that begin after this one show every policy that is older than a pod in it.
        state.until_policies(PolicyStore::has_pods).await;
        let namespaces = follower("watch Namespaces", Source::Namespaces);
        let policies = follower("watch NetworkPolicies", Source::NetworkPolicies);
        let cluster_policies = follower("watch ClusterNetworkPolicies", Source::ClusterPolicies);
        let egress = follower("watch EgressAddresses", Source::EgressAddresses);
        let pools = Follower::new(client, state, "watch AddressPools");
        let (definition, is_defined) = watch::channel(false);
        tokio::select! {
            never = namespaces.run(Collection::namespaces(), PolicyStore::update_namespaces) => never,
            never = policies.run(Collection::network_policies(), PolicyStore::update_network_policies) => never,
            never = follow_definition(client, state, &definition) => never,
            never = follow_cluster_policies(cluster_policies, state, is_defined) => never,
            never = follow_ours(egress, state, edge::EGRESS_ADDRESSES, PolicyStore::update_egress) => never,
            never = follow_ours(pools, state, edge::POOLS, PolicyStore::update_pools) => never,
            never = follow_nodes(client, state) => never,
            never = release::run(client, state, &restarts) => never,
        }
    };
    let pods = Follower::new(client, state, "watch this node's Pods");
    tokio::select! {
        never = pods.run(Collection::pods_of(&state.node_name), PolicyStore::update_pods) => never,
        never = others => never,
    }
}

/// Follows one of the overlay's own kinds. Without its CRD there are no such objects.
async fn follow_ours<T: Reduce + 'static>(
    mut follower: Follower<'_>,
    state: &State,
    plural: &'static str,
    update: fn(&mut PolicyStore, News<T>),
) -> Infallible {
    let tell = |news| state.change_policies(|store| update(store, news));
    let collection = Collection::ours(plural);
    loop {
        let failure = match follower.list(&collection, &tell).await {
            Ok(version) => follower.watch(&collection, version, &tell).await,
            Err(error) if api::status_code(&error) == Some(404) => {
                tell(News::All(BTreeMap::new(), String::new()));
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
async fn follow_nodes(client: &Client, state: &State) -> Infallible {
    const ACTION: &str = "watch all Nodes";
    loop {
        state.until_policies(PolicyStore::selects_nodes).await;
        tokio::select! {
            never = Follower::new(client, state, ACTION).run(Collection::nodes(), PolicyStore::update_nodes) => match never {},
            () = state.until_policies(|store| !store.selects_nodes()) => {}
        }
        state.change_policies(PolicyStore::forget_nodes);
        state.problems.set(ACTION, Vec::new());
    }
}

/// Says whether the CRD of ClusterNetworkPolicy exists, whenever it changes. This spares the server a poll from every node.
async fn follow_definition(client: &Client, state: &State, is_defined: &watch::Sender<bool>) -> Infallible {
    let mut follower = Follower::new(client, state, "watch the CRD of ClusterNetworkPolicy");
    let tell = |news: News<ObjectLabels>| {
        is_defined.send_replace(match news {
            News::All(entries, _) => !entries.is_empty(),
            News::One(_, entry, _) => entry.is_some(),
            News::Bookmark(_) | News::Lost => return,
        });
    };
    loop {
        let failure = follower.follow(&Collection::definition(), &tell).await;
        follower.recover(failure).await;
    }
}

/// Follows ClusterNetworkPolicies in the newest version that the server has. If it has none, there are no policies.
async fn follow_cluster_policies(
    mut follower: Follower<'_>,
    state: &State,
    mut is_defined: watch::Receiver<bool>,
) -> Infallible {
    let tell = |news| state.change_policies(|store| store.update_cluster_policies(news));
    let is_unknown = |error: &kube::Error| api::status_code(error) == Some(404);
    let mut changed_at = Instant::now();
    'again: loop {
        // The first version is tried twice, since the CRD may be upgraded between two requests.
        for version in CLUSTER_POLICY_VERSIONS.iter().chain(CLUSTER_POLICY_VERSIONS.first()) {
            let collection = Collection::cluster_policies(version);
            let failure = match follower.list(&collection, &tell).await {
                Err(error) if is_unknown(&error) => continue,
                Err(error) => Some(error),
                // A version that ends is no failure. The next pass shows whether another has taken its place.
                Ok(listed) => match follower.watch(&collection, listed, &tell).await {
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
        tell(News::All(BTreeMap::new(), String::new()));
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
