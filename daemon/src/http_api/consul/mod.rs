//! Reads and writes of Consul clients. Every response to a read carries the index of the part that it describes. A
//! client that repeats the read with that index is answered when the index changes.

mod agent;
mod catalog;
mod checks;

use std::sync::Arc;

use axum::Router;
use axum::extract::Request;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, put};
use overlay_services::WatchScope;
use overlay_services::consul::ConsulView;

use super::HttpState;
use super::caller::may_change;
use super::consul_query::ConsulQuery;
use super::refusal::HttpError;
use super::response_cache::ResponseKey;
use super::server::may_be_from_browser;
use super::unsupported::unknown;

const INDEX: HeaderName = HeaderName::from_static("x-consul-index");
/// The index of the key-value store, which is always empty.
const KV_INDEX: u64 = 1;

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/agent/self", get(agent::own))
        .route("/v1/agent/members", get(agent::members))
        .route("/v1/agent/services", get(agent::services))
        .route("/v1/agent/service/{id}", get(agent::service))
        .route("/v1/agent/checks", get(agent::checks))
        .route("/v1/agent/health/service/name/{name}", get(agent::health_by_name))
        .route("/v1/agent/health/service/id/{*id}", get(agent::health_by_id))
        .route("/v1/agent/service/register", put(agent::register))
        .route("/v1/agent/service/deregister/{*id}", put(agent::deregister).merge(by_get(get(agent::deregister))))
        .route("/v1/agent/service/maintenance/{*id}", put(agent::service_maintenance))
        .route("/v1/agent/maintenance", put(agent::node_maintenance))
        .route("/v1/agent/check/register", put(checks::register))
        .route("/v1/agent/check/deregister/{*id}", put(checks::deregister).merge(by_get(get(checks::deregister))))
        .route("/v1/agent/check/pass/{*id}", put(checks::pass).merge(by_get(get(checks::pass))))
        .route("/v1/agent/check/warn/{*id}", put(checks::warn).merge(by_get(get(checks::warn))))
        .route("/v1/agent/check/fail/{*id}", put(checks::fail).merge(by_get(get(checks::fail))))
        .route("/v1/agent/check/update/{*id}", put(checks::update))
        .route("/v1/catalog/datacenters", get(catalog::datacenters))
        .route("/v1/catalog/nodes", get(catalog::nodes))
        .route("/v1/catalog/services", get(catalog::services))
        .route("/v1/catalog/service/{name}", get(catalog::service))
        .route("/v1/catalog/node/{name}", get(catalog::node))
        .route("/v1/catalog/node-services/{name}", get(catalog::node_services))
        .route("/v1/catalog/register", put(catalog::register))
        .route("/v1/catalog/deregister", put(catalog::deregister))
        .route("/v1/health/service/{name}", get(catalog::health))
        .route("/v1/health/checks/{name}", get(catalog::checks))
        .route("/v1/health/node/{name}", get(catalog::node_health))
        .route("/v1/health/state/{state}", get(catalog::state))
        .route("/v1/status/leader", get(catalog::leader))
        .route("/v1/status/peers", get(catalog::peers))
        .route("/v1/kv/", get(catalog::key).fallback(unknown))
        .route("/v1/kv/{*key}", get(catalog::key).fallback(unknown))
}

/// Older clients, such as python-consul 0.7, write with `GET`. Any web page can make a browser send that, so browsers are refused.
fn by_get(method: MethodRouter<Arc<HttpState>>) -> MethodRouter<Arc<HttpState>> {
    method.layer(middleware::from_fn(async |request: Request, next: Next| {
        if may_be_from_browser(request.headers()) {
            return HttpError::new(StatusCode::FORBIDDEN, "changes from a browser are not allowed").into_response();
        }
        if let Err(refusal) = may_change(&request) {
            return refusal.into_response();
        }
        next.run(request).await
    }))
}

impl HttpState {
    /// Answers a possibly blocking query that depends only on the catalogue, and caches the response.
    async fn read(
        &self,
        query: &ConsulQuery,
        part: WatchScope,
        answer: impl FnOnce(&ConsulView<'_>) -> Vec<u8>,
    ) -> Result<Response, HttpError> {
        self.warmed_up().await;
        let (path, filter) = (query.path.clone(), query.filter.clone());
        let render = |reader: &ConsulView<'_>| {
            let key = ResponseKey { container: query.client.container(), path, filter, index: reader.index };
            let body = self.response_cache.get(key, || answer(reader));
            ([(header::CONTENT_TYPE, "application/json")], body).into_response()
        };
        self.read_own(query, part, render).await
    }

    /// Answers a possibly blocking query without the cache, so the response may include local state.
    async fn read_own(
        &self,
        query: &ConsulQuery,
        part: WatchScope,
        answer: impl FnOnce(&ConsulView<'_>) -> Response,
    ) -> Result<Response, HttpError> {
        let watched = self.after(&query.client, &part, query.index, query.wait).await?;
        let config = self.parts.settings.config.load();
        let (index, datacenter) = (watched.index(&part), config.services.datacenter.as_str());
        let reader = ConsulView { catalogue: &watched.catalogue, datacenter, index, filter: &query.filter };
        Ok(with_index(answer(&reader), index))
    }
}

pub(super) fn text(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the catalogue has texts for keys, and is written to memory")
}

fn with_index(mut response: Response, index: u64) -> Response {
    let headers: &mut HeaderMap = response.headers_mut();
    headers.insert(INDEX, HeaderValue::from(index));
    for (name, value) in
        [("x-consul-lastcontact", "0"), ("x-consul-knownleader", "true"), ("x-consul-effective-consistency", "stale")]
    {
        headers.insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    headers.insert(header::VARY, HeaderValue::from_static("Accept-Encoding"));
    response
}
