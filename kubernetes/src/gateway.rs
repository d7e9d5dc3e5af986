//! The controller of the Gateway API and of Ingresses. It runs proxies for each Gateway, and sends each its routes and keys.
//!
//! It also translates the routes whose parent is a Service. Those go into ConfigMaps, which the agents of all nodes watch.
//!
//! It is the only part of the overlay that may read Secrets. It says nothing to a proxy until it has listed every kind, so that its own
//! restart takes no route away. `docs/adr/0030-gateways-in-kubernetes.md` has the reasons for the design.
//!
//! Several run at once. All translate, and `role` says which of them writes and which feeds the proxies.

mod addresses;
mod certificates;
mod classes;
mod control_socket;
mod feed;
mod identity;
mod instances;
mod kind;
mod lease;
mod metrics;
mod names;
mod object;
mod objects;
mod outcome;
mod parameters;
mod peers;
mod port;
mod proxy_names;
mod report;
mod resources;
mod role;
mod settings;
mod shape;
mod state;
mod status;
#[cfg(test)]
mod tests;
mod translate;
mod watches;
mod workload;
mod writer;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::pin::pin;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use futures_util::future::join_all;
use kube::Api;
use overlay_control::api::GATEWAY_CONTROLLER;
use overlay_routes::gateway::READY_PORT;
use tokio::net::{TcpListener, UnixListener};
use tokio::task::LocalSet;
use tokio::time::{sleep, timeout};

use self::feed::ProxyFeed;
use self::identity::{ControllerIdentity, ControllerPod};
use self::instances::ResolvedBackendNames;
use self::kind::Kind;
use self::lease::LeaseCandidate;
use self::objects::Staleness;
use self::peers::ControllerPeers;
use self::port::FeedListener;
use self::role::ControllerRole;
use self::settings::{FEED_PORT, GatewaySettings};
use self::state::{ControllerState, GatewayController};
use self::writer::ApiWriter;
use crate::api;
use crate::events::EventRecorder;
use crate::settings::EnvSettings;
use crate::watch::ApiWatcher;

/// How often the names of backends are looked up.
const LOOK_UP_EVERY: Duration = Duration::from_secs(5);
/// How often the deadlines that decide this controller's role are checked.
const CHECK_ROLE_EVERY: Duration = Duration::from_millis(250);

/// Runs the controller until `stop` ends, and then releases the Lease.
pub(crate) async fn run(common: EnvSettings, stop: impl Future<Output = ()>) -> Result<()> {
    let settings = GatewaySettings::from_environment()?;
    let pod = ControllerPod::from_environment()?;
    let client = api::connect(&common)?;

    let mut stop = pin!(stop);
    let secrets = Api::namespaced(client.clone(), &settings.namespace);
    let identity = tokio::select! {
        identity = ControllerIdentity::provide(&secrets) => Rc::new(identity),
        () = &mut stop => return Ok(()),
    };

    let mut state =
        ControllerState { role: ControllerRole::new(pod.name.clone(), pod.replicas), ..ControllerState::default() };
    state.cache.fallback_certificate = identity.fallback.clone();
    let controller = GatewayController::new(settings, state);

    let _ = std::fs::remove_file(&common.socket);
    let socket =
        UnixListener::bind(&common.socket).with_context(|| format!("cannot open {}", common.socket.display()))?;
    let probes = bind(READY_PORT).await.context("cannot listen for probes")?;

    let events = || EventRecorder::start(client.clone(), GATEWAY_CONTROLLER, &common.node_name);
    let watcher = ApiWatcher::new(client.clone(), controller.state.borrow().api_problems.clone());
    let feed = ProxyFeed { controller: controller.clone(), client: client.clone(), events: events() };
    let peers =
        ControllerPeers { controller: controller.clone(), identity: Rc::clone(&identity), address: pod.address };
    let candidate = LeaseCandidate { controller: &controller, watcher: &watcher, pod: &pod };
    let watching = Kind::ALL.iter().map(|kind| watches::follow(&controller, &watcher, *kind));
    let writer = ApiWriter {
        controller: &controller,
        client: client.clone(),
        refusals: events(),
        warnings: events(),
        certificate: &identity.certificate,
    };

    let serving = async {
        let listener = listen(&controller).await?;
        match serve_and_campaign(feed, &peers, &candidate, listener).await {}
    };
    let all = async {
        tokio::select! {
            () = stop => Ok(()),
            error = identity.replaced(&secrets) => Err(error),
            failed = serving => failed,
            never = overlay_monitoring::serve(probes, || metrics::page(&controller.state.borrow())) => match never {},
            _ = join_all(watching) => Ok(()),
            never = translate_on_change(&controller) => match never {},
            never = resolve_names(&controller) => match never {},
            never = writer.run() => match never {},
            never = control_socket::serve(peers.clone(), socket) => match never {},
        }
    };
    let ended = LocalSet::new().run_until(all).await;

    // All connections are closed by now, so the proxies do not wait for this.
    candidate.resign().await;
    ended
}

/// Serves proxies and stands for election.
async fn serve_and_campaign(
    feed: ProxyFeed,
    peers: &ControllerPeers,
    candidate: &LeaseCandidate<'_>,
    listener: TcpListener,
) -> Infallible {
    let check_deadlines = async {
        loop {
            sleep(CHECK_ROLE_EVERY).await;
            peers.controller.change_role(|_| ());
        }
    };

    tokio::select! {
        never = FeedListener::new(feed, peers.clone()).serve(listener) => never,
        never = candidate.run() => never,
        never = peers.follow_leader() => never,
        never = check_deadlines => never,
    }
}

/// Opens the proxies' port once all objects are read. That tells the kubelet that this pod has started.
async fn listen(controller: &GatewayController) -> Result<TcpListener> {
    while !controller.state.borrow().is_ready() {
        sleep(Duration::from_millis(20)).await;
    }
    controller.state.borrow_mut().refresh(&controller.settings);

    let listener = bind(FEED_PORT).await.context("cannot listen for proxies")?;
    tracing::info!("all objects are read, and proxies are served");
    Ok(listener)
}

/// Listens at both families, or at IPv4 where the kernel has no other.
async fn bind(port: u16) -> std::io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await,
    }
}

/// Translates after every change. Changes that come meanwhile are taken together.
async fn translate_on_change(controller: &GatewayController) -> Infallible {
    loop {
        controller.wake_translator.notified().await;
        let began = Instant::now();
        controller.state.borrow_mut().refresh(&controller.settings);
        controller.handle_translation(began.elapsed());

        controller.wake_sessions.send_replace(());
        controller.wake_resolver.notify_one();
        controller.wake_writer.notify_one();

        // The other tasks get at least half of the time.
        sleep(began.elapsed()).await;
    }
}

/// Looks up new names at once, and all of them now and then.
async fn resolve_names(controller: &GatewayController) -> Infallible {
    let mut last = Instant::now();
    let mut failing = BTreeSet::new();
    loop {
        let _ = timeout(LOOK_UP_EVERY, controller.wake_resolver.notified()).await;
        let names = controller.state.borrow().backend_names();
        if last.elapsed() < LOOK_UP_EVERY && controller.state.borrow().resolved.keys().eq(&names) {
            continue;
        }
        last = Instant::now();

        let resolved = look_up_all(controller, names, &mut failing).await;
        controller.change(|state| {
            let before = std::mem::replace(&mut state.resolved, resolved);
            if before == state.resolved { Staleness::Nothing } else { Staleness::Instances }
        });
    }
}

/// A name that cannot be looked up keeps its addresses. `failing` has such names, so that each is logged only once.
async fn look_up_all(
    controller: &GatewayController,
    names: BTreeSet<String>,
    failing: &mut BTreeSet<String>,
) -> ResolvedBackendNames {
    let overlay_domain = &controller.settings.domains.overlay_domain;
    let results = join_all(names.iter().map(|name| names::look_up(name, overlay_domain))).await;

    let failed_before = std::mem::take(failing);
    let mut resolved = ResolvedBackendNames::new();
    for (name, result) in names.into_iter().zip(results) {
        let addresses = match result {
            Ok(addresses) => addresses,
            Err(error) => {
                if !failed_before.contains(&name) {
                    tracing::warn!(name, %error, "a backend's name cannot be looked up, and keeps its addresses");
                }
                failing.insert(name.clone());
                controller.state.borrow().resolved.get(&name).cloned().unwrap_or_default()
            }
        };
        resolved.insert(name, addresses);
    }
    resolved
}
