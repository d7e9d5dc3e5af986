//! The parts of the native API for an overview: containers, devices, certificates, recent flows, other hosts' checks, `exposure` and `trace`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::{Path, Request as HttpRequest, State};
use axum::http::StatusCode;
use axum::routing::get;
use overlay_control::api::{
    DeviceRequest, ExposureRequest, MembershipRequest, MembershipResponse, NetworkRequest, Request, Response,
    TraceRequest, WatchBatch, WatchCursor, WatchRequest, WatchedHosts,
};
use overlay_dataplane::OwnerLocation;
use overlay_wire::kubernetes::pod_of;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::consul_query::QueryParams;
use super::native::{NativeResult, read, unexpected, value};
use super::refusal::{HttpError, json as answer};
use super::{HttpState, caller};

/// The most containers of one answer.
const MAX_CONTAINERS: usize = 1000;
/// How far `/flows/recent` looks back without a cursor.
const RECENT_MS: u64 = 15 * 60_000;

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/overlay/containers", get(containers))
        .route("/v1/overlay/networks", get(networks))
        .route("/v1/overlay/devices", get(devices))
        .route("/v1/overlay/flows/recent", get(recent_flows).post(cluster_flows))
        .route("/v1/overlay/certificates", get(certificates))
        .route("/v1/overlay/nodes/{name}/checks", get(failing_checks))
        .route("/v1/overlay/exposure", get(exposure))
        .route("/v1/overlay/trace", get(trace))
}

#[derive(Serialize, PartialEq, Eq, PartialOrd, Ord)]
struct ContainerRow<'a> {
    host: String,
    name: &'a str,
    network: &'a str,
}

/// The containers and pods of all hosts, this host's first. Each word of `filter` must occur in a name or an address.
async fn containers(State(http): State<Arc<HttpState>>, pairs: QueryParams) -> NativeResult {
    let parts = &http.parts;
    let (zone, view) = (parts.name_state.zone.load_full(), parts.gossip_view.view.load_full());
    let (snapshot, config) = (parts.packet_path.shared.snapshot.load_full(), parts.settings.config.load_full());
    let pods: BTreeMap<IpAddr, String> =
        view.identities.known().filter_map(|(address, labels)| Some((address, pod_of(labels)?))).collect();
    let others = zone.containers().filter(|(address, _)| !pods.contains_key(address));
    let mut all: BTreeMap<(bool, ContainerRow<'_>), BTreeSet<IpAddr>> = BTreeMap::new();
    for (address, name) in pods.iter().map(|(address, name)| (*address, name.as_str())).chain(others) {
        let Some(route) = snapshot.tables.owner(address) else { continue };
        let host =
            if route == OwnerLocation::Local { config.node.name.clone() } else { snapshot.tables.peer_name(route) };
        let container = ContainerRow { host, name, network: zone.network_of(address) };
        all.entry((route != OwnerLocation::Local, container)).or_default().insert(address);
    }
    let mut by_network: BTreeMap<&str, usize> = BTreeMap::new();
    all.keys().for_each(|(_, container)| *by_network.entry(container.network).or_default() += 1);
    let filter = pairs.get("filter").unwrap_or_default().to_lowercase();
    let fits =
        |((_, ContainerRow { host, name, network }), addresses): &(&(bool, ContainerRow<'_>), &BTreeSet<IpAddr>)| {
            let text = || format!("{name} {host} {network} {addresses:?}").to_lowercase();
            filter.split_whitespace().all(|word| text().contains(word))
        };
    let found: Vec<_> = all.iter().filter(fits).collect();
    let limit = value(&pairs, "limit")?.unwrap_or(MAX_CONTAINERS).min(MAX_CONTAINERS);
    let shown = found.iter().take(limit).map(|((_, ContainerRow { host, name, network }), addresses)| {
        json!({ "name": name, "host": host, "network": network, "addresses": addresses })
    });
    let containers: Vec<_> = shown.collect();
    Ok(answer(StatusCode::OK, &json!({ "containers": containers, "matching": found.len(), "by_network": by_network })))
}

async fn networks(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::Network(NetworkRequest::List)).await? {
        Response::Networks(networks) => Ok(answer(StatusCode::OK, &networks)),
        _ => Err(unexpected().into()),
    }
}

async fn devices(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::Device(DeviceRequest::List)).await? {
        Response::Devices(devices) => Ok(answer(StatusCode::OK, &devices)),
        _ => Err(unexpected().into()),
    }
}

/// The expiry of the members' certificates. A cluster without an authority has none.
async fn certificates(State(http): State<Arc<HttpState>>) -> NativeResult {
    if http.parts.api.member_queries.member_state.certificate().is_none() {
        return Ok(answer(StatusCode::OK, &json!([])));
    }
    let response = http.ask(Request::Membership(MembershipRequest::CertList)).await?;
    let Response::Membership(MembershipResponse::Certificates(certificates)) = response else {
        return Err(unexpected().into());
    };

    let summaries = certificates
        .iter()
        .map(|held| json!({ "name": held.name, "id": held.id, "expires": held.expires, "state": held.state }));
    Ok(answer(StatusCode::OK, &summaries.collect::<Vec<_>>()))
}

#[derive(Serialize)]
struct RecentFlowsBody {
    #[serde(flatten)]
    watched: WatchBatch,
    /// Whether this client may call [`cluster_flows`].
    may_watch_all: bool,
}

/// This host's lines of `flow watch`. Every local user may read them, so those of other hosts are not offered here.
async fn recent_flows(State(http): State<Arc<HttpState>>, pairs: QueryParams, request: HttpRequest) -> NativeResult {
    let may_watch_all = caller::may_change(&request).is_ok();
    let missed = value(&pairs, "missed")?.unwrap_or_default();
    let own = http.parts.settings.config.load().node.name.clone();
    let cursors =
        Vec::from_iter(value(&pairs, "after")?.map(|after| (own, WatchCursor { after, missed, has_more: false })));
    let request = WatchRequest { back_ms: RECENT_MS, cursors, ..WatchRequest::default() };
    match http.ask(Request::FlowWatch(Box::new(request))).await? {
        Response::Watched(watched) => Ok(answer(StatusCode::OK, &RecentFlowsBody { watched, may_watch_all })),
        _ => Err(unexpected().into()),
    }
}

#[derive(Deserialize)]
struct ClusterRound {
    #[serde(default)]
    cursors: Vec<(String, WatchCursor)>,
}

/// The lines of all hosts. As a POST it needs permission to make changes, like `flow watch` at the control socket.
async fn cluster_flows(State(http): State<Arc<HttpState>>, body: Bytes) -> NativeResult {
    let _slot = http.wait_slot()?;
    let ClusterRound { cursors } = read(&body)?;
    let request = WatchRequest { hosts: WatchedHosts::All, back_ms: RECENT_MS, cursors, ..WatchRequest::default() };
    match http.ask(Request::FlowWatch(Box::new(request))).await? {
        Response::Watched(watched) => Ok(answer(StatusCode::OK, &watched)),
        _ => Err(unexpected().into()),
    }
}

async fn failing_checks(State(http): State<Arc<HttpState>>, Path(name): Path<String>) -> NativeResult {
    let _slot = http.wait_slot()?;
    let body = match http.parts.api.member_queries.failing_checks(&name).await {
        Ok(outputs) => json!({ "outputs": outputs }),
        Err(why) => json!({ "unanswered": why }),
    };
    Ok(answer(StatusCode::OK, &body))
}

/// The list has the paths of sites, which may be secret.
async fn exposure(State(http): State<Arc<HttpState>>, pairs: QueryParams, request: HttpRequest) -> NativeResult {
    if !caller::may_read_definitions(&request) {
        let message = "only root and the groups overlay and overlay-admin may list what is open";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message).into());
    }

    let _slot = http.wait_slot()?;
    let request =
        pairs.get("from").map_or(ExposureRequest::List, |from| ExposureRequest::Reach { from: from.to_owned() });
    match http.ask(Request::Exposure(request)).await? {
        Response::Exposure(exposure) => Ok(answer(StatusCode::OK, &exposure)),
        _ => Err(unexpected().into()),
    }
}

async fn trace(State(http): State<Arc<HttpState>>, pairs: QueryParams) -> NativeResult {
    let _slot = http.wait_slot()?;
    let end =
        |name| pairs.get(name).map(str::to_owned).ok_or_else(|| HttpError::field(name, "give a name or an address"));
    let port: Option<u16> = value(&pairs, "port")?;
    let request = TraceRequest {
        from: end("from")?,
        to: end("to")?,
        protocol: value(&pairs, "protocol")?.or(port.map(|_| overlay_wire::packet::protocol::TCP)),
        source_port: 49_152,
        port: port.unwrap_or(0),
        size: 0,
        may_fragment: false,
        send: false,
    };
    match http.ask(Request::Trace(request)).await? {
        Response::Trace(trace) => Ok(answer(StatusCode::OK, &trace)),
        _ => Err(unexpected().into()),
    }
}
