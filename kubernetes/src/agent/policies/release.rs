//! Releases a new pod once the store has its namespace, and every policy and EgressAddress that is older than the pod.
//!
//! Separate watches keep no order among themselves. So after pods have appeared, the server is asked for the versions of the
//! objects that concern them, and the pods wait until the watches have got that far. Pods that appear meanwhile share the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::io;
use std::time::Duration;

use futures_util::future::try_join4;
use kube::Client;
use serde::Deserialize;
use tokio::time::{sleep, timeout};

use super::RelistSignals;
use super::sources::{self, CLUSTER_POLICY_VERSIONS};
use crate::agent::state::AgentState;
use crate::api::spread;
use crate::policies::{ListScope, PodDependency, PolicyStore, VersionListing, key_of};
use crate::watch::{FIRST_PAUSE, ResourceCollection};
use crate::{api, edge};

/// Completes "cannot …", and names the source of the problems.
const ACTION: &str = "read the policies of a new pod";
/// How long a watch may lag before it counts as hanging and lists again. A healthy one lags by milliseconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);
/// How many times a round waits that long before it gives way to a new one.
const MAX_WAITS: usize = 5;
/// How long one read may take. On a connection that hangs, the client would wait for most of a minute.
const READ_TIMEOUT: Duration = Duration::from_secs(20);
/// The longest pause after a failed round. A pod's start waits for the next one.
const MAX_PAUSE: Duration = Duration::from_secs(2);

/// An object, of which only its key and version are read.
#[derive(Deserialize)]
struct VersionedObject {
    metadata: VersionMetadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct VersionMetadata {
    name: String,
    namespace: Option<String>,
    resource_version: String,
}

/// Releases the pods that wait, one round at a time.
pub(super) async fn run(client: &Client, state: &AgentState, restarts: &RelistSignals) -> Infallible {
    let mut pause = FIRST_PAUSE;
    loop {
        if state.policies.borrow().waiting().is_empty() {
            state.problems.set(ACTION, Vec::new());
        }
        state.wait_for_policies(|store| !store.waiting().is_empty()).await;
        let pods = state.policies.borrow().waiting().clone();
        match read(client, &pods.values().collect()).await {
            Ok(listings) => {
                state.problems.set(ACTION, Vec::new());
                pause = FIRST_PAUSE;
                if catch_up(state, restarts, &listings).await {
                    state.change_policies(|store| pods.keys().for_each(|uid| store.release(uid)));
                }
            }
            Err(error) => {
                state.problems.set(ACTION, vec![api::problem(ACTION, &error)]);
                sleep(spread(pause)).await;
                pause = (pause * 2).min(MAX_PAUSE);
            }
        }
    }
}

/// Waits until the store has what the reads have shown. Returns whether it has.
async fn catch_up(state: &AgentState, restarts: &RelistSignals, listings: &[(PodDependency, VersionListing)]) -> bool {
    let lagging = |store: &PolicyStore| -> BTreeSet<PodDependency> {
        listings
            .iter()
            .filter(|(source, listing)| !store.has_reached(*source, listing))
            .map(|(source, _)| *source)
            .collect()
    };
    for _ in 0..MAX_WAITS {
        if timeout(CATCH_UP_TIMEOUT, state.wait_for_policies(|store| lagging(store).is_empty())).await.is_ok() {
            return true;
        }
        let late = lagging(&state.policies.borrow());
        tracing::warn!(sources = ?late, "new pods wait for a watch that lags; listing again");
        late.into_iter().for_each(|source| restarts.of(source).notify_waiters());
    }
    false
}

/// Reads the versions of everything that concerns the pods of these namespaces.
async fn read(client: &Client, namespaces: &BTreeSet<&String>) -> kube::Result<Vec<(PodDependency, VersionListing)>> {
    let read_each = async |source, collection: ResourceCollection, scope: fn(String) -> ListScope| {
        let mut listings = Vec::new();
        for name in namespaces {
            listings.push((source, listing(client, collection.clone(), scope((*name).clone())).await?));
        }
        kube::Result::<_>::Ok(listings)
    };
    let (mut all, policies, cluster_policies, egress) = try_join4(
        read_each(PodDependency::Namespaces, sources::namespaces(), ListScope::Name),
        read_each(PodDependency::NetworkPolicies, sources::network_policies(), ListScope::Namespace),
        read_first_served(client, CLUSTER_POLICY_VERSIONS.map(sources::cluster_policies)),
        read_first_served(client, [sources::ours(edge::EGRESS_ADDRESSES)]),
    )
    .await?;
    all.extend(policies);
    all.extend([(PodDependency::ClusterPolicies, cluster_policies), (PodDependency::EgressAddresses, egress)]);
    Ok(all)
}

/// Reads a custom kind in the first of these versions that the server has. If it has none, there are no such objects.
async fn read_first_served(
    client: &Client,
    versions: impl IntoIterator<Item = ResourceCollection>,
) -> kube::Result<VersionListing> {
    for collection in versions {
        match listing(client, collection, ListScope::All).await {
            Err(error) if api::status_code(&error) == Some(404) => {}
            outcome => return outcome,
        }
    }
    Ok(VersionListing { scope: ListScope::All, versions: BTreeMap::new(), version: String::new() })
}

async fn listing(client: &Client, collection: ResourceCollection, scope: ListScope) -> kube::Result<VersionListing> {
    let mut versions = BTreeMap::new();
    let note = |VersionedObject { metadata: VersionMetadata { name, namespace, resource_version } }| {
        versions.insert(key_of(namespace.as_deref(), &name), resource_version);
    };
    let listed = timeout(READ_TIMEOUT, sources::metadata_in(collection, &scope).list(client, note)).await;
    let version = listed.map_err(|elapsed| kube::Error::Service(Box::new(io::Error::from(elapsed))))??;
    Ok(VersionListing { scope, versions, version })
}
