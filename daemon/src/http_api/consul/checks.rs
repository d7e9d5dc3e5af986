//! TTL checks, and checks that are registered separately: `/v1/agent/check`.

use std::sync::Arc;

use axum::body::Bytes;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use overlay_control::ApiError;
use overlay_services::consul;
use overlay_wire::service::Health;

use super::super::HttpState;
use super::super::consul_query::QueryParams;
use super::super::container_access::RequestClient;
use super::super::refusal::HttpError;
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::services::RegistryError;

type ConsulResult = Result<Response, HttpError>;

fn refused(error: RegistryError) -> HttpError {
    match error {
        RegistryError::Unknown { what: "check", name } => {
            let message = format!(
                "Unknown check ID \"{}\". Ensure that the check ID is passed, not the check name.",
                name.escape_debug()
            );
            HttpError::new(StatusCode::NOT_FOUND, message)
        }
        other => ApiError::from(other).into(),
    }
}

impl HttpState {
    /// Reports a result for a TTL check. Waits for the director only if the check's state changes.
    pub(in super::super) async fn report_health(
        &self,
        by: &RequestClient,
        id: &str,
        health: Health,
        output: String,
    ) -> Result<(), HttpError> {
        if self.parts.service_state.registry.report_check(by.actor(), id, health, output).map_err(refused)? {
            self.parts.director.call(DirectorRequest::Services).await?;
        }
        Ok(())
    }
}

async fn note(http: &HttpState, by: &RequestClient, id: &str, pairs: &QueryParams, health: Health) -> ConsulResult {
    http.report_health(by, id, health, pairs.get("note").unwrap_or_default().to_owned()).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn pass(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    pairs: QueryParams,
) -> ConsulResult {
    note(&http, &by, &id, &pairs, Health::Passing).await
}

pub(super) async fn warn(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    pairs: QueryParams,
) -> ConsulResult {
    note(&http, &by, &id, &pairs, Health::Warning).await
}

pub(super) async fn fail(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    pairs: QueryParams,
) -> ConsulResult {
    note(&http, &by, &id, &pairs, Health::Critical).await
}

pub(super) async fn update(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
    body: Bytes,
) -> ConsulResult {
    let update = consul::check_update(&body)?;
    http.report_health(&by, &id, update.health, update.output).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn register(State(http): State<Arc<HttpState>>, by: RequestClient, body: Bytes) -> ConsulResult {
    let (instance, check) = http.read_body(&by, move |by| consul::check(&body, by)).await?;
    by.check_target(&check)?;
    if instance.is_none() && by.container().is_some() {
        let message = "ServiceID: a check without it counts for every instance of the host; name one of your container";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    }
    let set = http.parts.service_requests.in_registry(move |registry| match instance {
        Some(instance) => Ok(registry.set_check(by.actor(), &instance, check)),
        None => Ok(registry.set_host_check(check)),
    });
    set.await?.map_err(refused)?;
    http.parts.director.call(DirectorRequest::Services).await?;
    Ok(StatusCode::OK.into_response())
}

pub(super) async fn deregister(
    State(http): State<Arc<HttpState>>,
    by: RequestClient,
    Path(id): Path<String>,
) -> ConsulResult {
    http.parts
        .service_requests
        .in_registry(move |registry| Ok(registry.remove_check(by.actor(), &id)))
        .await?
        .map_err(refused)?;
    http.parts.director.call(DirectorRequest::Services).await?;
    Ok(StatusCode::OK.into_response())
}
