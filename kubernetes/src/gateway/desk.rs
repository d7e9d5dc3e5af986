//! The control socket in the controller's pod. It answers `overlayctl trace`, `tap` and `top` for all Gateways and Ingresses.

use std::convert::Infallible;
use std::io;
use std::time::{Duration, Instant};

use overlay_control::api::{GatewayWay, SiteRequest};
use overlay_control::frame::{PROTOCOL_VERSION, Reply, ReplyFrame, RequestFrame};
use overlay_control::{ApiError, Code, Request, Response};
use overlay_routes::gateway::{Listener, Mode};
use overlay_routes::names::{Names, certificate_names};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::objects::{Key, Kind, list, text};
use super::state::{Controller, Shared, State};
use crate::admission::tls::{receive, send};

/// How long a tap waits for requests.
const TAP: Duration = Duration::from_secs(1);
/// How long proxies go on counting by pod after `top` has last asked.
const COUNTED: Duration = Duration::from_secs(120);

pub(super) async fn serve(controller: Shared, listener: UnixListener) -> Infallible {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => drop(tokio::task::spawn_local(converse(Shared::clone(&controller), stream))),
            Err(_) => sleep(TAP).await,
        }
    }
}

async fn converse(controller: Shared, mut stream: UnixStream) -> io::Result<Infallible> {
    loop {
        let RequestFrame { request, .. } = receive(&mut stream).await?;
        let reply = answer(&controller, request).await.map_or_else(Reply::Error, |answer| Reply::Ok(answer.into()));
        send(&mut stream, &ReplyFrame { version: PROTOCOL_VERSION, reply }).await?;
    }
}

async fn answer(controller: &Controller, request: Request) -> Result<Response, ApiError> {
    match request {
        Request::Site(SiteRequest::Gateways { host, port, is_secure }) => {
            let state = controller.state.borrow();
            let ways = state.published.keys().filter_map(|key| way(&state, key, (&host, port, is_secure)));
            Ok(Response::GatewayWays(Some(ways.collect())))
        }
        Request::Site(SiteRequest::Figures) => {
            let mut state = controller.state.borrow_mut();
            state.counted_until = Some(Instant::now() + COUNTED);
            controller.news.send_replace(());
            Ok(Response::SiteFigures(state.requests.figures.values().cloned().collect()))
        }
        Request::Site(SiteRequest::Tap { from }) => {
            let tap = || controller.state.borrow_mut().requests.tap(from, Instant::now());
            let tapped = tap();
            if from != Some(tapped.next) {
                controller.news.send_replace(());
                return Ok(Response::Tapped(tapped));
            }
            let _ = timeout(TAP, controller.has_lines.notified()).await;
            Ok(Response::Tapped(tap()))
        }
        _ => Err(ApiError::new(
            Code::Usage,
            "this is the controller of the Gateways, and no daemon",
            "it answers only `tap`, `top`, and `trace` of a URL",
            "run other commands in a pod of the DaemonSet overlayd",
        )),
    }
}

/// The listener and sites of one set of proxies for a host and a port, with or without TLS.
fn way(state: &State, key: &Key, (host, port, is_secure): (&str, u16, bool)) -> Option<GatewayWay> {
    let (proxies, published, mut listeners) =
        (state.outcome.proxies.get(key)?, state.published.get(key)?, Names::default());
    let fits = |it: &&Listener| it.port == port && if is_secure { it.mode.is_tls() } else { it.mode == Mode::Http };
    published.plan.listeners.iter().filter(fits).for_each(|listener| listeners.insert(&listener.hostname, listener));
    let (listener, mut sites) = (*listeners.find(host).filter(|_| !proxies.ports.is_empty())?, Names::default());
    published.plan.sites.get(&listener.name).into_iter().flatten().for_each(|site| sites.insert(site.0, site));
    let sites: Vec<_> = sites.covering(host).map(|(name, text)| ((*name).clone(), text.to_string())).collect();
    let is_used = |pool: &String| sites.iter().any(|(_, text)| text.contains(&format!("\"{pool}\"")));
    let is_shown = |hosts: &Vec<String>| certificate_names(host).any(|name| hosts.contains(&name));
    let addresses =
        state.objects.get(Kind::Service, key).map_or(&[][..], |it| list(&it.status["loadBalancer"]["ingress"]));
    Some(GatewayWay {
        gateway: format!("{} {}", proxies.owner.0.name(), proxies.owner.1),
        addresses: addresses.iter().map(|it| it["ip"].as_str().unwrap_or(text(&it["hostname"])).to_owned()).collect(),
        proxies: state.sessions.get(key).map_or(0, |sessions| sessions.len()),
        listener: listener.name.clone(),
        secrets: listener
            .certificates
            .iter()
            .filter(|it| it.hosts.as_ref().is_none_or(is_shown))
            .map(|it| it.origin.clone())
            .collect(),
        is_passthrough: listener.mode == Mode::Passthrough,
        pools: published
            .instances
            .iter()
            .filter(|(pool, _)| is_used(pool))
            .map(|(pool, all)| (pool.clone(), all.clone()))
            .collect(),
        sites,
    })
}
