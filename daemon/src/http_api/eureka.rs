//! For clients of Eureka: `/eureka`, and the same below `/eureka/v2`. XML unless JSON is asked for.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, put};
use axum::{Router, middleware};
use overlay_services::consul::ConsulFilter;
use overlay_services::eureka::{self, EurekaInstance, VipKind};
use overlay_services::{Catalogue, WatchScope};
use overlay_wire::service::Health;
use serde_json::Value;

use super::HttpState;
use super::consul::text;
use super::consul_query::QueryParams;
use super::container_access::RequestClient;
use super::refusal::{HttpError, json as answer};
use super::response_cache::ResponseKey;
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::services::UnnamedChecks;

type EurekaResult = Result<Response, HttpError>;

pub(super) fn routes() -> Router<Arc<HttpState>> {
    let below = |router: Router<Arc<HttpState>>, base: &str| {
        router
            .route(&format!("{base}/apps"), get(apps))
            .route(&format!("{base}/apps/"), get(apps))
            .route(&format!("{base}/apps/delta"), get(apps))
            .route(&format!("{base}/apps/{{app}}"), get(app).post(register))
            .route(&format!("{base}/apps/{{app}}/{{id}}"), get(instance).put(renew).delete(cancel))
            .route(&format!("{base}/apps/{{app}}/{{id}}/status"), put(set_status).delete(reset_status))
            .route(&format!("{base}/instances/{{id}}"), get(instance_by_id))
            .route(&format!("{base}/vips/{{vip}}"), get(vip))
            .route(&format!("{base}/svips/{{vip}}"), get(secure_vip))
            .route(&format!("{base}/apps/{{app}}/{{id}}/metadata"), put(add_metadata))
    };
    below(below(Router::new(), "/eureka"), "/eureka/v2").route_layer(middleware::map_response(without_text))
}

/// Eureka answers 404 without a body. Netflix's client reads any body as an instance, and fails before it looks at the code.
async fn without_text(response: Response) -> Response {
    if response.status() == StatusCode::NOT_FOUND { StatusCode::NOT_FOUND.into_response() } else { response }
}

/// The XML and JSON renderers for a list of instances.
#[derive(Clone, Copy)]
struct ListRenderers {
    xml: fn(&[EurekaInstance<'_>]) -> String,
    json: fn(&[EurekaInstance<'_>]) -> Value,
}

const APPS: ListRenderers = ListRenderers { xml: eureka::apps_xml, json: eureka::apps_json };
const APP: ListRenderers = ListRenderers { xml: eureka::app_xml, json: eureka::app_json };

fn wants_json(headers: &HeaderMap) -> bool {
    headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).is_some_and(|accepted| accepted.contains("json"))
}

fn missing() -> HttpError {
    HttpError::new(StatusCode::NOT_FOUND, "there is no such application or instance")
}

/// The instances that `find` chooses, in the form that is asked for.
async fn list(
    http: &HttpState,
    by: &RequestClient,
    uri: &Uri,
    headers: &HeaderMap,
    forms: ListRenderers,
    find: impl FnOnce(&Catalogue) -> Option<Vec<EurekaInstance<'_>>>,
) -> EurekaResult {
    http.warmed_up().await;
    let watched = http.catalogue_for(by);
    let found = find(&watched.catalogue).ok_or_else(missing)?;
    let kind = if wants_json(headers) { "application/json" } else { "application/xml" };
    let path = format!("{kind} {}", uri.path());
    let key = ResponseKey {
        container: by.container(),
        path,
        filter: ConsulFilter::default(),
        index: watched.index(&WatchScope::All),
    };
    let body = http.response_cache.get(key, || match kind {
        "application/json" => text(&(forms.json)(&found)),
        _ => (forms.xml)(&found).into_bytes(),
    });
    Ok(([(header::CONTENT_TYPE, kind)], body).into_response())
}

async fn apps(State(http): State<Arc<HttpState>>, by: RequestClient, uri: Uri, headers: HeaderMap) -> EurekaResult {
    list(&http, &by, &uri, &headers, APPS, |all| Some(eureka::instances(all, None))).await
}

async fn app(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(app): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> EurekaResult {
    list(&http, &by, &uri, &headers, APP, |all| {
        Some(eureka::instances(all, Some(&app))).filter(|found| !found.is_empty())
    })
    .await
}

async fn vip(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(vip): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> EurekaResult {
    list(&http, &by, &uri, &headers, APPS, |all| Some(eureka::at_vip(all, VipKind::Plain, &vip))).await
}

async fn secure_vip(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(vip): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> EurekaResult {
    list(&http, &by, &uri, &headers, APPS, |all| Some(eureka::at_vip(all, VipKind::Secure, &vip))).await
}

async fn one(http: &HttpState, by: &RequestClient, headers: &HeaderMap, app: Option<&str>, id: &str) -> EurekaResult {
    http.warmed_up().await;
    let watched = http.catalogue_for(by);
    let all = eureka::instances(&watched.catalogue, app);
    let found: &EurekaInstance<'_> = all.iter().find(|it| it.id() == id).ok_or_else(missing)?;
    if wants_json(headers) {
        return Ok(answer(StatusCode::OK, &eureka::instance_json(found)));
    }
    Ok(([(header::CONTENT_TYPE, "application/xml")], eureka::instance_xml(found)).into_response())
}

async fn instance(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((app, id)): Path<(String, String)>,
    headers: HeaderMap,
) -> EurekaResult {
    one(&http, &by, &headers, Some(&app), &id).await
}

async fn instance_by_id(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    headers: HeaderMap,
) -> EurekaResult {
    one(&http, &by, &headers, None, &id).await
}

async fn register(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(app): Path<String>,
    headers: HeaderMap,
    body: Bytes,
) -> EurekaResult {
    let kind = headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if kind.contains("xml") {
        let message = "registrations must be JSON: configure the client to send JSON";
        return Err(HttpError::new(StatusCode::UNSUPPORTED_MEDIA_TYPE, message));
    }
    let registration = http.read_body(&by, move |by| eureka::registration(&app, &body, by)).await?;
    http.register_client(&by, registration, UnnamedChecks::Stay).await?;
    Ok(StatusCode::NO_CONTENT.into_response())
}

/// Handles a heartbeat. An unknown instance gets 404, which makes the client register again.
async fn renew(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((_, id)): Path<(String, String)>,
    pairs: QueryParams,
) -> EurekaResult {
    let health =
        if pairs.get("status").is_none_or(|status| status == "UP") { Health::Passing } else { Health::Critical };
    http.report_health(&by, &eureka::heartbeat(&id), health, String::new()).await?;
    Ok(StatusCode::OK.into_response())
}

async fn cancel(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((_, id)): Path<(String, String)>,
) -> EurekaResult {
    http.deregister(&by, &id).await?;
    Ok(StatusCode::OK.into_response())
}

/// Any status but `UP` puts the instance in maintenance.
async fn set_status(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((_, id)): Path<(String, String)>,
    pairs: QueryParams,
) -> EurekaResult {
    let value = pairs.get("value").ok_or_else(|| HttpError::field("value", "name a status"))?;
    let reason = (value != "UP").then(|| format!("status {}", value.chars().take(32).collect::<String>()));
    http.maintain(&by, Some(&id), reason).await?;
    Ok(StatusCode::OK.into_response())
}

async fn reset_status(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((_, id)): Path<(String, String)>,
) -> EurekaResult {
    http.maintain(&by, Some(&id), None).await?;
    Ok(StatusCode::OK.into_response())
}

/// Sets the pairs of the query as metadata; others stay.
async fn add_metadata(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path((_, id)): Path<(String, String)>,
    pairs: QueryParams,
) -> EurekaResult {
    let pairs: BTreeMap<String, String> = pairs.into_pairs().filter(|(key, _)| eureka::is_metadata_key(key)).collect();
    if pairs.values().any(|value| value.contains(eureka::is_forbidden)) {
        return Err(HttpError::field("metadata", "a value holds a character that XML forbids: leave it out"));
    }
    http.parts.service_requests.in_registry(move |registry| registry.add_meta(by.actor(), &id, pairs)).await?;
    http.parts.director.call(DirectorRequest::Services).await?;
    Ok(StatusCode::OK.into_response())
}
