//! The control socket in the controller's pod. It answers `overlayctl trace`, `tap`, `top` and `exposure` for all Gateways and Ingresses.
//!
//! Only the controller that feeds the proxies knows about them, so the others pass each request on.

use std::convert::Infallible;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant, SystemTime};

use overlay_control::api::{GatewayRouting, SiteRequest};
use overlay_control::frame::{ControlReply, MAX_REPLY_BYTES, PROTOCOL_VERSION, ReplyFrame, RequestFrame};
use overlay_control::{ApiError, Code, Request, Response};
use overlay_routes::gateway::{ListenerMode, PlannedListener};
use overlay_routes::kubernetes::{GatewayPlan, ObjectKey};
use overlay_routes::names::{HostNameMap, certificate_names};
use overlay_routes::rewrite::Scheme;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::addresses;
use super::peers::{ConnectionPurpose, ControllerPeers};
use super::report;
use super::role::Feeder;
use super::settings::GatewaySettings;
use super::state::{ControllerState, GatewayController};
use crate::admission::tls::{receive, receive_at_most, send};

/// How long a tap waits for requests.
const TAP: Duration = Duration::from_secs(1);
/// How long proxies go on counting by pod after `top` has last asked.
const COUNTED: Duration = Duration::from_secs(120);
/// The time for a request that is passed on. It covers a change of the feeder.
const RELAY_TIMEOUT: Duration = Duration::from_secs(5);
const RELAY_PAUSE: Duration = Duration::from_millis(200);

pub(super) async fn serve(peers: ControllerPeers, listener: UnixListener) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::task::spawn_local(serve_connection(peers.clone(), stream))),
            Err(_) => sleep(TAP).await,
        }
    }
}

/// Answers one request that another controller has passed on.
pub(super) async fn serve_peer(
    controller: &GatewayController,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
) -> io::Result<()> {
    let exchange = async {
        let RequestFrame { request, .. } = receive(&mut stream).await?;
        send(&mut stream, &reply_frame(respond(controller, request).await)).await
    };
    timeout(RELAY_TIMEOUT, exchange).await?
}

async fn serve_connection(peers: ControllerPeers, mut stream: UnixStream) -> io::Result<Infallible> {
    loop {
        let frame: RequestFrame = receive(&mut stream).await?;
        let result = match timeout(RELAY_TIMEOUT, ask_feeder(&peers, &frame)).await {
            Ok(Some(reply)) => {
                send(&mut stream, &reply).await?;
                continue;
            }
            Ok(None) => respond(&peers.controller, frame.request).await,
            // Its own report says why it is cut off.
            Err(_) if matches!(frame.request, Request::Site(SiteRequest::Report)) => {
                respond(&peers.controller, frame.request).await
            }
            Err(_) => Err(ApiError::new(
                Code::Timeout,
                "this controller gets no updates about the proxies",
                "it is cut off from the API server, or from the controller that feeds them",
                "run the command in the pod that `kubectl -n overlay-system get lease overlay-gateway` names",
            )),
        };
        send(&mut stream, &reply_frame(result)).await?;
    }
}

/// Tries until the feeder has replied. Returns `None` if this controller is the feeder.
async fn ask_feeder(peers: &ControllerPeers, frame: &RequestFrame) -> Option<Value> {
    loop {
        let feeder = peers.controller.feeder();
        match feeder {
            Feeder::Here => return None,
            Feeder::Peer(address) => tokio::select! {
                reply = ask_peer(peers, address, frame) => if reply.is_ok() { return reply.ok() },
                () = peers.controller.wait_for_feeder_change(feeder) => {}
            },
            Feeder::Nobody => {}
        }
        sleep(RELAY_PAUSE).await;
    }
}

async fn ask_peer(peers: &ControllerPeers, address: SocketAddr, frame: &RequestFrame) -> io::Result<Value> {
    let mut stream = peers.connect(address, ConnectionPurpose::Control).await?;
    send(&mut stream, frame).await?;
    receive_at_most(&mut stream, MAX_REPLY_BYTES).await
}

fn reply_frame(result: Result<Response, ApiError>) -> ReplyFrame {
    let reply = result.map_or_else(ControlReply::Error, |response| ControlReply::Ok(response.into()));
    ReplyFrame { version: PROTOCOL_VERSION, reply }
}

async fn respond(controller: &GatewayController, request: Request) -> Result<Response, ApiError> {
    match request {
        Request::Site(SiteRequest::Gateways { host, port, is_secure }) => {
            let state = controller.state.borrow();
            let scheme = if is_secure { Scheme::Https } else { Scheme::Http };
            let entry_points =
                state.published.keys().filter_map(|key| trace(&state, &controller.settings, key, scheme, &host, port));
            Ok(Response::GatewayWays(Some(entry_points.collect())))
        }
        Request::Site(SiteRequest::Listeners) => {
            let state = controller.state.borrow();
            let mut entry_points = Vec::new();
            for (key, published) in &state.published {
                let listeners = published.plan.listeners.iter();
                entry_points.extend(
                    listeners.filter_map(|listener| describe(&state, &controller.settings, key, listener, None)),
                );
            }
            Ok(Response::GatewayWays(Some(entry_points)))
        }
        Request::Site(SiteRequest::Report) => {
            Ok(Response::GatewayReport(Some(report::build(&controller.state.borrow(), SystemTime::now().into()))))
        }
        Request::Site(SiteRequest::Figures) => {
            let mut state = controller.state.borrow_mut();
            state.report_metrics_until = Some(Instant::now() + COUNTED);
            controller.wake_sessions.send_replace(());
            Ok(Response::SiteFigures(state.requests.figures.values().cloned().collect()))
        }
        Request::Site(SiteRequest::Tap { from }) => {
            let tap = || controller.state.borrow_mut().requests.tap(from, Instant::now());
            let tapped = tap();
            if from != Some(tapped.next) {
                controller.wake_sessions.send_replace(());
                return Ok(Response::Tapped(tapped));
            }
            let _ = timeout(TAP, controller.wake_tap.notified()).await;
            Ok(Response::Tapped(tap()))
        }
        _ => Err(ApiError::new(
            Code::Usage,
            "this is the Gateway controller, not a daemon",
            "it answers only `tap`, `top`, and `trace` of a URL",
            "run other commands in a pod of the DaemonSet overlayd",
        )),
    }
}

/// The listener, sites and instances that one set of proxies has for an origin.
fn trace(
    state: &ControllerState,
    settings: &GatewaySettings,
    key: &ObjectKey,
    scheme: Scheme,
    host: &str,
    port: u16,
) -> Option<GatewayRouting> {
    let listener = find_listener(&state.published.get(key)?.plan, scheme, host, port)?;
    describe(state, settings, key, listener, Some(host))
}

/// A listener with the sites that cover a host, or with all of them.
fn describe(
    state: &ControllerState,
    settings: &GatewaySettings,
    key: &ObjectKey,
    listener: &PlannedListener,
    host: Option<&str>,
) -> Option<GatewayRouting> {
    let proxies = state.outcome.proxies.get(key).filter(|proxies| !proxies.ports.is_empty())?;
    let published = state.published.get(key)?;

    let mut all_sites = HostNameMap::default();
    for (name, site) in published.plan.sites.get(&listener.name).into_iter().flatten() {
        all_sites.insert(name, (name, site));
    }
    let sites: Vec<_> = match host {
        Some(host) => all_sites.covering(host).copied().collect(),
        None => all_sites.values().copied().collect(),
    };
    let is_used = |pool: &str| host.is_none() || sites.iter().any(|(_, site)| site.uses_pool(pool));
    let pools = published.instances.iter().filter(|(pool, _)| is_used(pool));

    let covers_host =
        |hosts: &Vec<String>| host.into_iter().flat_map(certificate_names).any(|name| hosts.contains(&name));
    let certificates =
        listener.certificates.iter().filter(|certificate| certificate.hosts.as_ref().is_none_or(covers_host));
    let addresses = addresses::of(&state.objects, key).into_iter();
    let sessions = state.sessions.get(key).into_iter().flat_map(|sessions| sessions.keys());

    Some(GatewayRouting {
        gateway: proxies.owner.to_string(),
        addresses: addresses.map(|address| address.ip.or(address.hostname).unwrap_or_default()).collect(),
        proxies: state.sessions.get(key).map_or(0, |sessions| sessions.len()),
        listener: listener.name.clone(),
        port: listener.port,
        demands_certificate: listener.clients.as_ref().is_some_and(|check| !check.is_optional),
        secrets: certificates.map(|certificate| certificate.origin.clone()).collect(),
        is_passthrough: listener.mode == ListenerMode::Passthrough,
        normalises_paths: settings.normalises_paths(key),
        pools: pools.map(|(pool, instances)| (pool.clone(), instances.clone())).collect(),
        sites: sites.iter().map(|(name, site)| ((*name).clone(), site.text().to_owned())).collect(),
        failures: sessions.filter_map(|id| state.failures.get(id)).flatten().cloned().collect(),
    })
}

fn find_listener<'a>(plan: &'a GatewayPlan, scheme: Scheme, host: &str, port: u16) -> Option<&'a PlannedListener> {
    let mut listeners = HostNameMap::default();
    for listener in plan.listeners.iter().filter(|listener| listener.port == port) {
        let speaks_scheme = match scheme {
            Scheme::Https => listener.mode.is_tls(),
            Scheme::Http => listener.mode == ListenerMode::Http,
        };
        if speaks_scheme {
            listeners.insert(&listener.hostname, listener);
        }
    }
    listeners.find(host).copied()
}
