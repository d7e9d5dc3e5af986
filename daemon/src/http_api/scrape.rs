//! Monitoring endpoints: targets and metrics for Prometheus, liveness and readiness.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use overlay_control::api::{Request, Response as Answer};
use overlay_services::WatchScope;
use overlay_services::consul::ConsulFilter;
use overlay_services::prometheus::{TargetFilter, targets};
use serde_json::json;

use super::HttpState;
use super::consul::text;
use super::consul_query::QueryParams;
use super::container_access::RequestClient;
use super::refusal::{NativeError, json as answer};
use super::response_cache::ResponseKey;
use crate::health::metrics::{CONTENT_TYPE, MetricsSource as _};

/// The content type of the Prometheus text format.
const PROMETHEUS_CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/v1/sd/prometheus", get(discover))
        .route("/metrics", get(serve_metrics))
        .route("/v1/agent/metrics", get(serve_metrics))
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(ready))
}

async fn discover(State(http): State<Arc<HttpState>>, by: RequestClient, uri: Uri, pairs: QueryParams) -> Response {
    http.warmed_up().await;
    let selection =
        TargetFilter { services: pairs.all("service"), tags: pairs.all("tag"), passing: pairs.is_set("passing") };
    let watched = http.catalogue_for(&by);
    let key = ResponseKey {
        container: by.container(),
        path: uri.to_string(),
        filter: ConsulFilter::default(),
        index: watched.index(&WatchScope::All),
    };
    let body = http.response_cache.get(key, || text(&targets(&watched.catalogue, &selection)));
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

/// Serves OpenMetrics if the client accepts it, and otherwise the Prometheus text format.
async fn serve_metrics(State(http): State<Arc<HttpState>>, headers: HeaderMap) -> Response {
    let Some(page) = http.parts.metrics_page.page().await else {
        return StatusCode::SERVICE_UNAVAILABLE.into_response();
    };
    let accepted = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok()).unwrap_or_default();
    if accepted.contains("application/openmetrics-text") {
        return ([(header::CONTENT_TYPE, CONTENT_TYPE)], page).into_response();
    }
    ([(header::CONTENT_TYPE, PROMETHEUS_CONTENT_TYPE)], to_prometheus_text(&page)).into_response()
}

/// Converts OpenMetrics to the Prometheus text format, in which a counter's metadata has the `_total` suffix too.
fn to_prometheus_text(page: &str) -> String {
    let counters: BTreeSet<&str> =
        page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let mut text = String::with_capacity(page.len());
    for line in page.lines().filter(|line| *line != "# EOF" && !line.starts_with("# UNIT ")) {
        let mut parts = line.splitn(4, ' ');
        match (parts.next(), parts.next(), parts.next(), parts.next()) {
            (Some("#"), Some(kind), Some(name), Some(rest)) if counters.contains(name) => {
                text.push_str(&format!("# {kind} {name}_total {rest}"));
            }
            _ => text.push_str(line),
        }
        text.push('\n');
    }
    text
}

async fn ready(State(http): State<Arc<HttpState>>) -> Result<Response, NativeError> {
    let mut missing = match http.ask(Request::WaitReady).await? {
        Answer::Ready { missing, .. } => missing,
        _ => Vec::new(),
    };
    if !*http.warmed_up.borrow() {
        missing.push("other hosts may have services that this one has not heard of yet".to_owned());
    }
    let ready = missing.is_empty();
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok(answer(status, &json!({ "ready": ready, "missing": missing })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_are_described_under_their_whole_name() {
        let page = "# HELP overlay_a_bytes Some.\n# TYPE overlay_a_bytes counter\n# UNIT overlay_a_bytes bytes\n\
                    overlay_a_bytes_total 1.0\n# HELP overlay_b More.\n# TYPE overlay_b gauge\noverlay_b 2.0\n# EOF\n";
        let expected = "# HELP overlay_a_bytes_total Some.\n# TYPE overlay_a_bytes_total counter\noverlay_a_bytes_total 1.0\n\
                        # HELP overlay_b More.\n# TYPE overlay_b gauge\noverlay_b 2.0\n";
        assert_eq!(to_prometheus_text(page), expected);
    }
}
