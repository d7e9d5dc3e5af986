//! Follows Services and what they depend on into the store.
//!
//! A list reaches the store only when it is complete, so the store keeps what it has through any failure.

use std::collections::BTreeMap;
use std::convert::Infallible;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use super::state::AgentState;
use crate::api;
use crate::settings::EnvSettings;
use crate::tables::reduce::mesh::MESH_LABEL;
use crate::tables::reduce::{HEADLESS_LABEL, PROXY_NAME_LABEL, ParsedResource, ReduceForTables};
use crate::tables::{RecordUpdate, ServiceStore};
use crate::watch::{ABSENT_PAUSE, ApiWatcher, CollectionEvent, ResourceCollection};

/// How many slices one page of a list has. Each may have a hundred endpoints.
const PAGE_SLICES: u32 = 100;

/// Follows all kinds. ServiceCIDRs are not watched if a setting says what the ranges are.
pub(super) async fn run(watcher: &ApiWatcher, settings: &EnvSettings, state: &AgentState) -> Infallible {
    let service_ranges = &settings.service_ranges;
    let services = watcher.watch_loop("watch Services").run(
        ResourceCollection::of::<Service>().with_labels(&format!("!{PROXY_NAME_LABEL}")),
        into_store::<Service>(state, ServiceStore::update_services),
    );
    let slices =
        ResourceCollection::of::<EndpointSlice>().with_labels(&format!("!{PROXY_NAME_LABEL},!{HEADLESS_LABEL}"));
    let slices = watcher
        .watch_loop("watch EndpointSlices")
        .run(slices.in_pages_of(PAGE_SLICES), into_store::<EndpointSlice>(state, ServiceStore::update_slices));
    let node = watcher.watch_loop("watch this Node").run(
        ResourceCollection::of::<Node>().named(&settings.node_name),
        into_store::<Node>(state, ServiceStore::update_node),
    );
    state.change(ServiceStore::await_mesh);
    state.change(|store| store.declare_node_port_ranges(&settings.node_port_ranges));
    if !service_ranges.is_empty() {
        state.change(|store| store.declare_ranges(service_ranges.clone()));
    }
    tokio::select! {
        never = services => never,
        never = slices => never,
        never = node => never,
        never = follow_mesh(watcher, &settings.namespace, state) => never,
        never = follow_cidrs(watcher, state), if service_ranges.is_empty() => never,
    }
}

/// Old servers lack this kind, and the tables then go ahead without it.
async fn follow_cidrs(watcher: &ApiWatcher, state: &AgentState) -> Infallible {
    let mut follower = watcher.watch_loop("watch ServiceCIDRs");
    let mut on_event = into_store::<ServiceCIDR>(state, ServiceStore::update_cidrs);
    loop {
        let failure = follower.follow(&ResourceCollection::of::<ServiceCIDR>(), &mut on_event).await;
        let code = failure.as_ref().and_then(api::status_code);
        if matches!(code, Some(403 | 404)) {
            state.change(ServiceStore::do_without_cidrs);
        }
        if code == Some(404) {
            follower.report(None);
            follower.pause(ABSENT_PAUSE).await;
        } else {
            follower.recover(failure).await;
        }
    }
}

async fn follow_mesh(watcher: &ApiWatcher, namespace: &str, state: &AgentState) -> Infallible {
    let all =
        ResourceCollection::of::<ConfigMap>().in_namespace(namespace).with_labels(MESH_LABEL).in_pages_of(PAGE_SLICES);
    let on_event = into_store::<ConfigMap>(state, ServiceStore::update_mesh);
    watcher.watch_loop("watch the ConfigMaps of the mesh").run(all, on_event).await
}

fn into_store<K: ReduceForTables>(
    state: &AgentState,
    update: fn(&mut ServiceStore, RecordUpdate<K::Reduced>),
) -> impl FnMut(CollectionEvent<ParsedResource<K>>) {
    let mut listed = BTreeMap::new();
    move |event| {
        let change = match event {
            CollectionEvent::Init => return listed.clear(),
            CollectionEvent::InitApply(object) => {
                let key = object.key();
                return listed.extend(object.record(&state.node_name).map(|record| (key, record)));
            }
            CollectionEvent::InitDone(_) => RecordUpdate::All(std::mem::take(&mut listed)),
            CollectionEvent::Apply(object) => RecordUpdate::One(object.key(), object.record(&state.node_name)),
            CollectionEvent::Delete(object) => RecordUpdate::One(object.key(), None),
            CollectionEvent::Bookmark(_) | CollectionEvent::Lost => return,
        };
        state.change(|store| update(store, change));
    }
}
