//! Follows Services and what they depend on into the store.
//!
//! A list reaches the store only when it is complete, so the store keeps what it has through any failure. After a failure the
//! objects are listed again, because the server may have come back with an older state than the watch had seen.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::StreamExt as _;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::discovery::v1::EndpointSlice;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::runtime::watcher::{self, Event};
use kube::{Api, Client};
use rand_core::{OsRng, RngCore as _};
use tokio::time::{Instant, sleep, timeout_at};

use super::state::State;
use crate::api;
use crate::settings::Settings;
use crate::tables::reduce::{HEADLESS_LABEL, PROXY_NAME_LABEL, Parsed, Reduce};
use crate::tables::{Store, Update};

/// The pause after a first failure. It doubles with each further one.
pub(super) const FIRST_PAUSE: Duration = Duration::from_millis(200);
/// The longest pause between attempts.
pub(super) const MAX_PAUSE: Duration = Duration::from_secs(10);
/// How long a watch must last after its list before a failure counts as over. A role may allow only the list.
pub(super) const PROOF: Duration = Duration::from_secs(1);
/// How often a server that lacks a kind is asked again. It may have been upgraded.
pub(super) const ABSENT_PAUSE: Duration = Duration::from_secs(600);
/// How many slices one page of a list has. Each may have a hundred endpoints.
const PAGE_SLICES: u32 = 100;

/// One kind of object to follow.
struct Watch<K: Reduce> {
    /// Completes "cannot …", and names the source of its problems.
    action: &'static str,
    config: watcher::Config,
    update: fn(&mut Store, Update<K::Reduced>),
    /// For a kind that old servers lack: lets the tables go ahead without it.
    do_without: Option<fn(&mut Store)>,
}

/// Follows all kinds. ServiceCIDRs are not watched if a setting says what the ranges are.
pub(super) async fn run(client: &Client, settings: &Settings, state: &State) -> Infallible {
    let service_ranges = &settings.service_ranges;
    let services = Watch::<Service> {
        action: "watch Services",
        config: api::watch_config().labels(&format!("!{PROXY_NAME_LABEL}")),
        update: Store::update_services,
        do_without: None,
    };
    let slices = Watch::<EndpointSlice> {
        action: "watch EndpointSlices",
        config: api::watch_config().labels(&format!("!{PROXY_NAME_LABEL},!{HEADLESS_LABEL}")).page_size(PAGE_SLICES),
        update: Store::update_slices,
        do_without: None,
    };
    let cidrs = Watch::<ServiceCIDR> {
        action: "watch ServiceCIDRs",
        config: api::watch_config(),
        update: Store::update_cidrs,
        do_without: Some(Store::do_without_cidrs),
    };
    let node = Watch::<Node> {
        action: "watch this Node",
        config: api::watch_config().fields(&format!("metadata.name={}", settings.node_name)),
        update: Store::update_node,
        do_without: None,
    };
    state.change(|store| store.declare_node_port_ranges(&settings.node_port_ranges));
    if !service_ranges.is_empty() {
        state.change(|store| store.declare_ranges(service_ranges.clone()));
    }
    tokio::select! {
        never = services.run(client, state) => never,
        never = slices.run(client, state) => never,
        never = node.run(client, state) => never,
        never = cidrs.run(client, state), if service_ranges.is_empty() => never,
    }
}

impl<K: Reduce> Watch<K> {
    async fn run(&self, client: &Client, state: &State) -> Infallible {
        let mut pause = FIRST_PAUSE;
        loop {
            let error = self.follow(client, state, &mut pause).await;
            let code = status_code(&error);
            if let (Some(do_without), Some(403 | 404)) = (self.do_without, code) {
                state.change(do_without);
            }
            match code {
                // The server no longer has the changes since our version. That is routine.
                Some(410) => tracing::debug!(action = self.action, "listing again"),
                Some(404) if self.do_without.is_some() => {
                    state.problems.set(self.action, Vec::new());
                    sleep(ABSENT_PAUSE).await;
                }
                _ => state.problems.set(self.action, vec![api::watch_problem(self.action, error)]),
            }
            sleep(spread(pause)).await;
            pause = (pause * 2).min(MAX_PAUSE);
        }
    }

    /// Lists and watches until something fails.
    async fn follow(&self, client: &Client, state: &State, pause: &mut Duration) -> watcher::Error {
        let mut events = watcher::watcher(Api::<Parsed<K>>::all(client.clone()), self.config.clone()).boxed();
        let update = |update| state.change(|store| (self.update)(store, update));
        let mut listed = BTreeMap::new();
        let mut proven_at = None;
        loop {
            if proven_at.take_if(|at| *at <= Instant::now()).is_some() {
                state.problems.set(self.action, Vec::new());
                *pause = FIRST_PAUSE;
            }
            let next = match proven_at {
                Some(at) => timeout_at(at, events.next()).await,
                None => Ok(events.next().await),
            };
            let Ok(next) = next else { continue };
            match next.expect("a watcher never ends") {
                Ok(Event::Init) => listed.clear(),
                Ok(Event::InitApply(object)) => {
                    let key = object.key();
                    listed.extend(object.record(&state.node_name).map(|record| (key, record)));
                }
                Ok(Event::InitDone) => {
                    update(Update::All(std::mem::take(&mut listed)));
                    proven_at = Some(Instant::now() + PROOF);
                }
                Ok(Event::Apply(object)) => update(Update::One(object.key(), object.record(&state.node_name))),
                Ok(Event::Delete(object)) => update(Update::One(object.key(), None)),
                Err(error) => return error,
            }
        }
    }
}

/// Jitters a pause to between half and all of it, so that the nodes do not retry together.
pub(super) fn spread(pause: Duration) -> Duration {
    pause.mul_f64(0.5 + f64::from(OsRng.next_u32()) / f64::from(u32::MAX) / 2.0)
}

fn status_code(error: &watcher::Error) -> Option<u16> {
    use watcher::Error::{InitialListFailed, NoResourceVersion, WatchError, WatchFailed, WatchStartFailed};
    match error {
        InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => api::status_code(error),
        WatchError(status) => Some(status.code),
        NoResourceVersion => None,
    }
}
