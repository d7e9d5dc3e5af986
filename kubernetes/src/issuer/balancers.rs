//! Gives Services of the type LoadBalancer their addresses, for as long as this pod lends the issuer's state to its overlayd.
//!
//! The Services' statuses are the only record. Each write names the version that it was planned from, so it never overwrites
//! what another writer has done meanwhile.

mod allocator;
mod claim;
mod refusal;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ApiResource, DynamicObject, Patch, PatchParams};
use kube::{Api, Client};
use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use self::allocator::{AddressAllocator, AllocationInputs, AllocationPlan, ServiceStatusChange};
use self::claim::{AddressClaim, list};
use super::cluster::{ClusterContext, NodesByName, request};
use crate::api;
use crate::edge::{self, AddressPool};
use crate::events::{self, EventRecorder};
use crate::policies::key_of;
use crate::watch::{CollectionEvent, ResourceCollection, WatchLoop};

/// The shortest and the longest time between two rounds. A round notices changed Nodes and repeats failed writes.
const ROUND_GAP: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(5));
/// How many objects one page of a list has. They are parsed whole, so a page takes more memory than elsewhere.
const PAGE_OBJECTS: u32 = 100;
/// How many of the Services that wait for an address get an event, the oldest first.
const MAX_WARNINGS: usize = 100;

/// The reduced objects of one kind, by key; `None` until they have been listed.
type ObjectCache<T> = Mutex<Option<BTreeMap<String, T>>>;

/// The objects that the watches have delivered.
#[derive(Default)]
struct AllocatorObjects {
    pools: ObjectCache<AddressPool>,
    egress: ObjectCache<Vec<IpAddr>>,
    services: ObjectCache<AddressClaim>,
    changed: Notify,
}

/// Runs a round after every change, for ever.
pub(super) async fn run(cluster: &ClusterContext) {
    let (objects, watcher) = (AllocatorObjects::default(), &cluster.watcher);
    let ours = |plural| ResourceCollection::new(edge::API_VERSION, plural);
    // The agents report the errors in these objects.
    let pool = |object: &Value| Some(AddressPool::of(object, &mut Vec::new()));
    let egress = |object: &Value| Some(edge::egress_addresses(object));
    tokio::join!(
        objects.watch(watcher.watch_loop("watch AddressPools"), ours(edge::POOLS), &objects.pools, pool),
        objects.watch(
            watcher.watch_loop("watch EgressAddresses"),
            ours(edge::EGRESS_ADDRESSES),
            &objects.egress,
            egress
        ),
        objects.watch(
            watcher.watch_loop("watch Services"),
            ResourceCollection::of::<Service>(),
            &objects.services,
            AddressClaim::of
        ),
        keep_assigning(cluster, &objects),
    );
}

impl AllocatorObjects {
    /// Follows one kind.
    async fn watch<T>(
        &self,
        follower: WatchLoop<'_>,
        collection: ResourceCollection,
        kept: &ObjectCache<T>,
        reduce: impl Fn(&Value) -> Option<T>,
    ) {
        let key = |object: &DynamicObject| {
            key_of(object.metadata.namespace.as_deref(), object.metadata.name.as_deref().unwrap_or_default())
        };
        let read = |mut object: DynamicObject| {
            object.metadata.managed_fields = None;
            (key(&object), reduce(&json!(object)))
        };
        let mut listed = BTreeMap::new();
        let handle = |event: CollectionEvent<DynamicObject>| {
            let (key, value) = match event {
                CollectionEvent::Init => return listed.clear(),
                CollectionEvent::InitApply(object) => {
                    let (key, value) = read(object);
                    return listed.extend(value.map(|value| (key, value)));
                }
                CollectionEvent::Bookmark(_) | CollectionEvent::Lost => return,
                CollectionEvent::InitDone(_) => {
                    *kept.lock() = Some(std::mem::take(&mut listed));
                    return self.changed.notify_one();
                }
                CollectionEvent::Apply(object) => read(object),
                CollectionEvent::Delete(object) => (key(&object), None),
            };
            let has_changed = kept.lock().as_mut().is_some_and(|all| match value {
                Some(value) => {
                    all.insert(key, value);
                    true
                }
                None => all.remove(&key).is_some(),
            });
            if has_changed {
                self.changed.notify_one();
            }
        };
        follower.run(collection.in_pages_of(PAGE_OBJECTS), handle).await;
    }

    /// The next plan; `None` until every kind has been listed.
    fn plan(&self, allocator: &mut AddressAllocator, nodes: &NodesByName) -> Option<AllocationPlan> {
        let (pools, egress, services) = (self.pools.lock(), self.egress.lock(), self.services.lock());
        let [pools, _] = edge::split_active_pools(pools.as_ref()?.iter().map(|(name, pool)| (name.as_str(), pool)));
        let inputs = AllocationInputs {
            pools,
            egress: owners(egress.as_ref()?.iter()),
            nodes: owners(nodes.iter().map(|(name, node)| (name, &node.addresses))),
            services: services.as_ref()?,
        };
        Some(allocator.plan(&inputs))
    }
}

fn owners<'a>(all: impl Iterator<Item = (&'a String, &'a Vec<IpAddr>)>) -> BTreeMap<IpAddr, &'a str> {
    all.flat_map(|(name, addresses)| addresses.iter().map(move |address| (*address, name.as_str()))).collect()
}

async fn keep_assigning(cluster: &ClusterContext, objects: &AllocatorObjects) {
    let mut allocator = AddressAllocator::default();
    // Each kind of event has its own queue, so that many waiting Services cannot hold up other events.
    let queue = || EventRecorder::start(cluster.client.clone(), "overlay-issuer", &cluster.settings.node_name);
    let (notices, warnings) = (queue(), queue());
    let own_node = events::node(&cluster.settings.node_name);
    loop {
        let _ = timeout(ROUND_GAP.1, objects.changed.notified()).await;
        // Objects that were applied together arrive through different watches.
        sleep(ROUND_GAP.0).await;
        let Ok(nodes) = cluster.nodes().await else { continue };
        let Some(plan) = objects.plan(&mut allocator, &nodes) else {
            cluster.problems.all().iter().for_each(|problem| warnings.problem(&own_node, problem));
            continue;
        };
        {
            let metrics = &mut *cluster.metrics.lock();
            let waiting = plan.refusals.chunk_by(|(one, _), (other, _)| one == other).count() as u64;
            (metrics.waiting_services, metrics.pools) = (waiting, plan.pools);
        }
        let mut problems = Vec::new();
        for change in plan.changes {
            match write(&cluster.client, &change).await {
                Ok(true) => record_events(&notices, &change),
                Ok(false) => {}
                Err(ApiError { code, what, why, next, .. }) => {
                    let problem = Problem { code: ProblemCode::KubernetesApi.into(), what, why, next };
                    warnings.problem(&change.service, &problem);
                    problems = vec![problem];
                    // The other writes would wait for the same timeout one after another.
                    if code == Code::Timeout.name() {
                        break;
                    }
                }
            }
        }
        cluster.problems.set("write", problems);
        for (service, refusal) in plan.refusals.iter().take(MAX_WARNINGS) {
            warnings.warning(service, "OverlayAddressNotAssigned", &refusal.to_string());
        }
    }
}

/// Writes a Service's status. Returns `false` if the Service has changed or is gone, which its watch is about to show.
async fn write(client: &Client, change: &ServiceStatusChange) -> Result<bool, ApiError> {
    let [namespace, name] = [&change.service.namespace, &change.service.name].map(|it| it.as_deref().unwrap_or(""));
    let services =
        Api::<DynamicObject>::namespaced_with(client.clone(), namespace, &ApiResource::erase::<Service>(&()));
    let version = change.service.resource_version.as_deref().unwrap_or_default();
    let patch = Patch::Strategic(claim::patch(version, &change.addresses, &Time(Timestamp::now())));
    let call = async {
        match services.patch_status(name, &PatchParams::default(), &patch).await {
            Err(error) if matches!(api::status_code(&error), Some(404 | 409)) => Ok(false),
            outcome => outcome.map(|_| true),
        }
    };
    request("write the status of Services", call).await
}

fn record_events(
    events: &EventRecorder,
    ServiceStatusChange { service, assigned, released, .. }: &ServiceStatusChange,
) {
    let released =
        released.iter().map(|(address, why)| ("OverlayAddressReleased", format!("Released {address}: {why}")));
    let assigned = (!assigned.is_empty()).then(|| ("OverlayAddressAssigned", format!("Assigned {}", list(assigned))));
    for (reason, message) in released.chain(assigned) {
        tracing::info!(namespace = service.namespace, service = service.name, "{message}");
        events.normal(service, reason, &message);
    }
}
