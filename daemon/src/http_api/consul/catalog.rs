//! The cluster-wide endpoints: `/v1/catalog`, `/v1/health`, `/v1/status`, and the empty key-value store.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use overlay_services::{WatchScope, consul};
use overlay_wire::service::Health;
use serde_json::json;

use super::super::HttpState;
use super::super::consul_query::ConsulQuery;
use super::super::container_access::RequestClient;
use super::super::refusal::{HttpError, json as answer};
use super::{KV_INDEX, text, with_index};
use crate::discovery::services::UnnamedChecks;

/// Consul's server RPC port. Nothing listens there.
const SERVER_PORT: u16 = 8300;

type ConsulResult = Result<Response, HttpError>;

pub(super) async fn datacenters(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    let query = ConsulQuery { index: None, ..query };
    http.read(&query, WatchScope::Nodes, |reader| text(&[reader.datacenter])).await
}

pub(super) async fn nodes(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    http.read(&query, WatchScope::Nodes, |reader| text(&reader.nodes())).await
}

pub(super) async fn services(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    // Filtered by host, the list also changes when instances do.
    let part = if query.filter.node_meta.is_empty() { WatchScope::Services } else { WatchScope::All };
    http.read(&query, part, |reader| text(&reader.services())).await
}

pub(super) async fn service(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    http.read(&query, WatchScope::Service(name.clone()), |reader| text(&reader.catalog(&name))).await
}

pub(super) async fn health(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    http.read(&query, WatchScope::Service(name.clone()), |reader| text(&reader.health(&name))).await
}

pub(super) async fn checks(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    http.read(&query, WatchScope::Service(name.clone()), |reader| text(&reader.checks(&name))).await
}

/// A host with a map of its instances; `null` when there is none, as Consul has it.
pub(super) async fn node(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    let render = |reader: &consul::ConsulView<'_>| {
        let found = reader.node(&name).map(|(node, services)| {
            let services: BTreeMap<String, consul::ConsulService<'_>> =
                services.into_iter().map(|service| (service.id().to_owned(), service)).collect();
            json!({ "Node": node, "Services": services })
        });
        text(&found)
    };
    http.read(&query, WatchScope::All, render).await
}

/// The same with a list.
pub(super) async fn node_services(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    let render = |reader: &consul::ConsulView<'_>| {
        let found = reader.node(&name).map(|(node, services)| json!({ "Node": node, "Services": services }));
        text(&found)
    };
    http.read(&query, WatchScope::All, render).await
}

pub(super) async fn node_health(
    State(http): State<Arc<HttpState>>,
    Path(name): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    let render = |reader: &consul::ConsulView<'_>| text(&reader.node_health(&name).unwrap_or_default());
    http.read(&query, WatchScope::All, render).await
}

pub(super) async fn state(
    State(http): State<Arc<HttpState>>,
    Path(state): Path<String>,
    query: ConsulQuery,
) -> ConsulResult {
    let health = match state.as_str() {
        "any" => None,
        "passing" => Some(Health::Passing),
        "warning" => Some(Health::Warning),
        "critical" => Some(Health::Critical),
        _ => return Err(HttpError::field("state", "the state is any, passing, warning or critical")),
    };
    http.read(&query, WatchScope::All, |reader| text(&reader.state(health))).await
}

/// There is no leader: each host answers for itself.
fn own_server(http: &HttpState) -> String {
    let address = http.parts.host_info.addresses.first().copied().unwrap_or(IpAddr::from([127, 0, 0, 1]));
    SocketAddr::new(address, SERVER_PORT).to_string()
}

pub(super) async fn leader(State(http): State<Arc<HttpState>>) -> Response {
    with_index(answer(StatusCode::OK, &own_server(&http)), KV_INDEX)
}

pub(super) async fn peers(State(http): State<Arc<HttpState>>) -> Response {
    with_index(answer(StatusCode::OK, &[own_server(&http)]), KV_INDEX)
}

/// The store is always empty, so a blocking query just runs to its timeout.
pub(super) async fn key(State(http): State<Arc<HttpState>>, query: ConsulQuery) -> ConsulResult {
    if query.index == Some(KV_INDEX) {
        let _slot = http.wait_slot()?;
        http.unless_shut_down(tokio::time::sleep(query.wait)).await;
    }
    Ok(with_index(StatusCode::NOT_FOUND.into_response(), KV_INDEX))
}

/// Refuses requests about another host: each host registers only its own instances.
fn check_node(http: &HttpState, node: &str) -> Result<(), HttpError> {
    let own = &http.parts.settings.config.load().node.name;
    if node == own {
        return Ok(());
    }
    let message = format!("Node: only instances of this host, `{own}`, are registered here");
    Err(HttpError::new(StatusCode::FORBIDDEN, message))
}

/// Registers an instance outside of the overlay.
pub(super) async fn register(State(http): State<Arc<HttpState>>, by: RequestClient, body: Bytes) -> ConsulResult {
    let (node, registration) = http.read_body(&by, move |by| consul::catalog(&body, by)).await?;
    check_node(&http, &node)?;
    if let Some(registration) = registration {
        http.register(&by, registration, UnnamedChecks::Stay).await?;
    }
    Ok(answer(StatusCode::OK, &true))
}

/// Removes an instance outside of the overlay.
pub(super) async fn deregister(State(http): State<Arc<HttpState>>, by: RequestClient, body: Bytes) -> ConsulResult {
    let (node, id) = consul::catalog_end(&body)?;
    check_node(&http, &node)?;
    let registry = &http.parts.service_state.registry;
    let known = registry.registrations().into_iter().find(|(known, _)| known.id == id);
    match known {
        // Consul reports success here too.
        None => return Ok(answer(StatusCode::OK, &true)),
        Some((known, _)) if !known.external => {
            let message = "ServiceID: this instance is inside the overlay; use /v1/agent/service/deregister";
            return Err(HttpError::new(StatusCode::FORBIDDEN, message));
        }
        Some(_) => http.deregister(&by, &id).await?,
    }
    Ok(answer(StatusCode::OK, &true))
}
