//! Follows Services and what they depend on into the store.
//!
//! A list reaches the store only when it is complete, so the store keeps what it has through any failure.

use std::collections::BTreeMap;
use std::convert::Infallible;

use k8s_openapi::api::core::v1::{ConfigMap, Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;

use super::state::State;
use crate::api;
use crate::settings::Settings;
use crate::tables::reduce::mesh::MESH_LABEL;
use crate::tables::reduce::{HEADLESS_LABEL, PROXY_NAME_LABEL, Parsed, Reduce};
use crate::tables::{Store, Update};
use crate::watch::{ABSENT_PAUSE, Collection, Event, Watcher};

/// How many slices one page of a list has. Each may have a hundred endpoints.
const PAGE_SLICES: u32 = 100;

/// Follows all kinds. ServiceCIDRs are not watched if a setting says what the ranges are.
pub(super) async fn run(watcher: &Watcher, settings: &Settings, state: &State) -> Infallible {
    let service_ranges = &settings.service_ranges;
    let services = watcher.watch_loop("watch Services").run(
        Collection::of::<Service>().with_labels(&format!("!{PROXY_NAME_LABEL}")),
        into_store::<Service>(state, Store::update_services),
    );
    let slices = Collection::of::<EndpointSlice>().with_labels(&format!("!{PROXY_NAME_LABEL},!{HEADLESS_LABEL}"));
    let slices = watcher
        .watch_loop("watch EndpointSlices")
        .run(slices.in_pages_of(PAGE_SLICES), into_store::<EndpointSlice>(state, Store::update_slices));
    let node = watcher
        .watch_loop("watch this Node")
        .run(Collection::of::<Node>().named(&settings.node_name), into_store::<Node>(state, Store::update_node));
    state.change(Store::await_mesh);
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
async fn follow_cidrs(watcher: &Watcher, state: &State) -> Infallible {
    let mut follower = watcher.watch_loop("watch ServiceCIDRs");
    let mut on_event = into_store::<ServiceCIDR>(state, Store::update_cidrs);
    loop {
        let failure = follower.follow(&Collection::of::<ServiceCIDR>(), &mut on_event).await;
        let code = failure.as_ref().and_then(api::status_code);
        if matches!(code, Some(403 | 404)) {
            state.change(Store::do_without_cidrs);
        }
        if code == Some(404) {
            follower.report(None);
            follower.pause(ABSENT_PAUSE).await;
        } else {
            follower.recover(failure).await;
        }
    }
}

/// The manifest of an older release does not allow this, and Services must work all the same.
async fn follow_mesh(watcher: &Watcher, namespace: &str, state: &State) -> Infallible {
    let mut follower = watcher.watch_loop("watch the ConfigMaps of the mesh");
    let mut on_event = into_store::<ConfigMap>(state, Store::update_mesh);
    let all = Collection::of::<ConfigMap>().in_namespace(namespace).with_labels(MESH_LABEL).in_pages_of(PAGE_SLICES);
    loop {
        let failure = follower.follow(&all, &mut on_event).await;
        if failure.as_ref().and_then(api::status_code) == Some(403) {
            state.change(Store::do_without_mesh);
        }
        follower.recover(failure).await;
    }
}

fn into_store<K: Reduce>(state: &State, update: fn(&mut Store, Update<K::Reduced>)) -> impl FnMut(Event<Parsed<K>>) {
    let mut listed = BTreeMap::new();
    move |event| {
        let change = match event {
            Event::Init => return listed.clear(),
            Event::InitApply(object) => {
                let key = object.key();
                return listed.extend(object.record(&state.node_name).map(|record| (key, record)));
            }
            Event::InitDone(_) => Update::All(std::mem::take(&mut listed)),
            Event::Apply(object) => Update::One(object.key(), object.record(&state.node_name)),
            Event::Delete(object) => Update::One(object.key(), None),
            Event::Bookmark(_) | Event::Lost => return,
        };
        state.change(|store| update(store, change));
    }
}
