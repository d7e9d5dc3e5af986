//! Paths that the server does not implement.

use axum::http::{Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};

use super::refusal::HttpError;

/// Unsupported parts of Consul's API, with the reason to show.
const MISSING: [(&str, &str); 7] = [
    ("/v1/kv/", "the key/value store is read-only and empty"),
    ("/v1/session/", "there are no sessions and locks"),
    ("/v1/txn", "there are no transactions"),
    ("/v1/acl/", "there are no access tokens: the user of a program decides what it may change"),
    ("/v1/connect/", "there is no Connect service mesh"),
    ("/v1/query", "there are no prepared queries"),
    ("/v1/event/", "there are no user events"),
];

/// Whether a path belongs to an unsupported part of Consul's API, and so cannot change anything.
pub(super) fn is_missing(path: &str) -> bool {
    MISSING.iter().any(|(prefix, _)| path.starts_with(prefix))
}

/// Answers an unknown path, with a reason if Consul supports it.
pub(super) async fn unknown(method: Method, uri: Uri) -> Response {
    let missing = MISSING.iter().find(|(prefix, _)| uri.path().starts_with(prefix));
    match missing {
        Some((_, why)) => HttpError::new(StatusCode::NOT_IMPLEMENTED, format!("{method}: {why}")).into_response(),
        None => HttpError::new(StatusCode::NOT_FOUND, "there is nothing at this path").into_response(),
    }
}
