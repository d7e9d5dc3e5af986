//! Error responses: plain text for Consul clients, and JSON with code, message and field for the native API.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use overlay_control::{ApiError, Code};
use overlay_wire::service::SpecError;
use serde::Serialize;

/// Why a request was refused.
#[derive(Debug)]
pub(super) struct HttpError {
    pub(super) status: StatusCode,
    pub(super) code: String,
    pub(super) message: String,
    /// The invalid field, if any.
    pub(super) field: Option<String>,
}

impl HttpError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        let code = match status {
            StatusCode::NOT_FOUND => Code::NotFound,
            StatusCode::FORBIDDEN => Code::Permission,
            StatusCode::TOO_MANY_REQUESTS => Code::Busy,
            StatusCode::NOT_IMPLEMENTED => Code::Unsupported,
            status if status.is_client_error() => Code::Invalid,
            _ => Code::Internal,
        };
        Self { status, code: code.name().to_owned(), message: message.into(), field: None }
    }

    /// An invalid value in a field.
    pub(super) fn field(field: &str, why: impl Into<String>) -> Self {
        Self { field: Some(field.to_owned()), ..Self::new(StatusCode::BAD_REQUEST, why) }
    }

    /// Too many blocking queries.
    pub(super) fn too_many() -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "too many requests are already waiting for a change; try again later")
    }
}

impl From<SpecError> for HttpError {
    fn from(error: SpecError) -> Self {
        Self::field(error.field, error.why)
    }
}

impl From<ApiError> for HttpError {
    fn from(error: ApiError) -> Self {
        let status = match Code::from_name(&error.code) {
            Some(Code::NotFound) => StatusCode::NOT_FOUND,
            Some(Code::Invalid | Code::Usage) => StatusCode::BAD_REQUEST,
            Some(Code::Permission | Code::NotIssuer | Code::Denied) => StatusCode::FORBIDDEN,
            Some(Code::Conflict | Code::ReadOnly) => StatusCode::CONFLICT,
            Some(Code::Unsupported) => StatusCode::NOT_IMPLEMENTED,
            Some(Code::Busy | Code::NotReady | Code::Timeout) => StatusCode::SERVICE_UNAVAILABLE,
            _ => StatusCode::INTERNAL_SERVER_ERROR,
        };
        // Causes that are about a value begin with its field.
        let field = error.why.split_once(": ").map(|(field, _)| field);
        let is_field = |field: &&str| !field.is_empty() && field.bytes().all(|b| b.is_ascii_lowercase() || b == b'_');
        let field = field.filter(|_| status == StatusCode::BAD_REQUEST).filter(is_field).map(str::to_owned);
        let ApiError { code, what, why, next } = error;
        Self { status, code, message: format!("{what}: {why}; {next}"), field }
    }
}

/// Plain text, as Consul sends it.
impl IntoResponse for HttpError {
    fn into_response(self) -> Response {
        let text = match &self.field {
            Some(field) if !self.message.contains(field.as_str()) => format!("{field}: {}", self.message),
            _ => self.message,
        };
        (self.status, [(header::CONTENT_TYPE, "text/plain; charset=utf-8")], text).into_response()
    }
}

/// A refusal in the JSON of the native API.
#[derive(Debug)]
pub(super) struct NativeError(HttpError);

impl<T: Into<HttpError>> From<T> for NativeError {
    fn from(refusal: T) -> Self {
        Self(refusal.into())
    }
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    error: ErrorDetail<'a>,
}

#[derive(Serialize)]
struct ErrorDetail<'a> {
    code: &'a str,
    message: &'a str,
    field: Option<&'a str>,
}

impl IntoResponse for NativeError {
    fn into_response(self) -> Response {
        let HttpError { status, code, message, field } = &self.0;
        json(*status, &ErrorBody { error: ErrorDetail { code, message, field: field.as_deref() } })
    }
}

pub(super) fn json(status: StatusCode, body: &impl Serialize) -> Response {
    match serde_json::to_vec(body) {
        Ok(text) => (status, [(header::CONTENT_TYPE, "application/json")], text).into_response(),
        Err(error) => HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}
