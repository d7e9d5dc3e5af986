//! Sites in the native API: their list, one site without its secrets, and the counters of their proxies.

mod redaction;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Request as HttpRequest, State};
use axum::http::StatusCode;
use axum::routing::get;
use overlay_control::api::{Request, Response, SiteRequest, WAIT_BOUNDS_MS};
use serde_json::json;

use self::redaction::PathVisibility;
use super::native::{NativeResult, unexpected};
use super::refusal::json as answer;
use super::{HttpState, caller};

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/overlay/sites", get(list))
        .route("/v1/overlay/sites/{name}", get(show))
        .route("/v1/overlay/nodes/{name}/requests", get(requests))
}

async fn list(State(http): State<Arc<HttpState>>) -> NativeResult {
    match http.ask(Request::Site(SiteRequest::List)).await? {
        Response::Sites(list) => Ok(answer(StatusCode::OK, &list)),
        _ => Err(unexpected().into()),
    }
}

/// Every local user can read this, so it names each field that it passes on.
async fn show(State(http): State<Arc<HttpState>>, Path(name): Path<String>, request: HttpRequest) -> NativeResult {
    let paths = if caller::may_read_definitions(&request) { PathVisibility::Shown } else { PathVisibility::Hidden };
    let Response::Site(site) = http.ask(Request::Site(SiteRequest::Show { name })).await? else {
        return Err(unexpected().into());
    };

    let origins = site.origins.iter();
    let origins: Vec<_> =
        origins.map(|origin| json!({ "settings": origin.settings, "is_closed": origin.closed.is_some() })).collect();
    let body = json!({
        "site": site.info,
        "definition": redaction::redact(&site.text, paths),
        "hides_paths": paths == PathVisibility::Hidden,
        "origins": origins,
        "pools": site.pools,
        "certificates": site.certificates,
        "failures": site.failures,
    });
    Ok(answer(StatusCode::OK, &body))
}

async fn requests(State(http): State<Arc<HttpState>>, Path(name): Path<String>) -> NativeResult {
    let _slot = http.wait_slot()?;
    let queries = &http.parts.api.member_queries;
    let is_own = name == http.parts.settings.config.load().node.name;
    let counters = if is_own { Ok(queries.own_site_counters()) } else { queries.site_counters(&name).await };

    let body = match counters {
        Ok(counters) => json!({
            "at_ms": counters.at_ms,
            "figures": counters.figures,
            "more": counters.more,
            "wait_bounds_ms": WAIT_BOUNDS_MS,
        }),
        Err(why) => json!({ "unanswered": why }),
    };
    Ok(answer(StatusCode::OK, &body))
}
