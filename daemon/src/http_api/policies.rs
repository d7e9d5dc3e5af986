//! The policy over HTTP: reading the active one, publishing a revision for the cluster, and testing a packet.

use std::sync::Arc;

use axum::Router;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::{get, post, put};
use overlay_control::api::{PolicyRequest, Request, Response as ControlResponse};
use serde_json::json;

use super::HttpState;
use super::consul_query::QueryParams;
use super::native::{NativeResult, read, unexpected, value};
use super::refusal::{HttpError, json as answer};

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/overlay/policies", get(active).put(apply).delete(drop_all))
        .route("/v1/overlay/policies/cluster", get(cluster))
        .route("/v1/overlay/policies/confirm", put(confirm))
        .route("/v1/overlay/policies/learning", get(learning))
        .route("/v1/overlay/policies/test", post(test))
}

/// The active rules on this host, with their text as it was written.
async fn active(State(http): State<Arc<HttpState>>) -> NativeResult {
    let ControlResponse::Policy(view) = http.ask(Request::PolicyShow).await? else { return Err(unexpected().into()) };
    let mut object = json!(view);
    if view.cluster.is_some()
        && let Ok(ControlResponse::PolicyTexts(texts)) = http.ask(Request::ClusterPolicy(PolicyRequest::Texts)).await
        && view.cluster == Some(texts.revision)
    {
        object["text"] = texts.cluster.into();
    }
    Ok(answer(StatusCode::OK, &object))
}

/// This host's recording, and its findings under the shadow policy.
async fn learning(State(http): State<Arc<HttpState>>) -> NativeResult {
    let recorder = Arc::clone(&http.parts.api.member_queries.recorder);
    let summary = tokio::task::spawn_blocking(move || recorder.summary()).await.map_err(|_| unexpected())?;
    Ok(answer(StatusCode::OK, &summary))
}

/// The cluster's newest revision, who has it, and those before it.
async fn cluster(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::ClusterPolicy(PolicyRequest::Status)).await? {
        ControlResponse::ClusterPolicy(status) => Ok(answer(StatusCode::OK, &status)),
        _ => Err(unexpected().into()),
    }
}

async fn change(http: &HttpState, request: PolicyRequest) -> NativeResult {
    match http.ask(Request::ClusterPolicy(request)).await? {
        ControlResponse::PolicyWritten(written) => Ok(answer(StatusCode::OK, &written)),
        ControlResponse::Done { changed, notes } => {
            Ok(answer(StatusCode::OK, &json!({ "changed": changed, "notes": notes })))
        }
        _ => Err(unexpected().into()),
    }
}

/// Publishes a policy file's text. With `confirm`, it is rolled back unless confirmed within that many seconds.
async fn apply(State(http): State<Arc<HttpState>>, pairs: QueryParams, body: Bytes) -> NativeResult {
    let text =
        String::from_utf8(body.into()).map_err(|_| HttpError::field("body", "rules must be text, one per line"))?;
    change(&http, PolicyRequest::Apply { text, confirm_s: value(&pairs, "confirm")? }).await
}

async fn confirm(State(http): State<Arc<HttpState>>) -> NativeResult {
    change(&http, PolicyRequest::Confirm).await
}

/// Withdraws the cluster's policy, so that each host's own applies.
async fn drop_all(State(http): State<Arc<HttpState>>, pairs: QueryParams) -> NativeResult {
    change(&http, PolicyRequest::Rollback { revision: 0, confirm_s: value(&pairs, "confirm")? }).await
}

async fn test(State(http): State<Arc<HttpState>>, body: Bytes) -> NativeResult {
    match http.ask(Request::PolicyTest(read(&body)?)).await? {
        ControlResponse::Verdict(judgement) => Ok(answer(StatusCode::OK, &judgement)),
        _ => Err(unexpected().into()),
    }
}
