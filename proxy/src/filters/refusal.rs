//! The result of failed authentication.

use hyper::header::{self, HeaderValue};
use overlay_routes::Reason;
use overlay_routes::jwt::JwtRejection;

use crate::response::{BodySource, EarlyResponse, ProxyResponse, local_response};

/// The response for the client, and the cause for the access log and `tap`. Neither quotes credentials.
pub(crate) struct AuthRefusal {
    pub(crate) response: EarlyResponse,
    pub(crate) cause: Option<String>,
}

impl AuthRefusal {
    pub(crate) fn new(response: impl Into<EarlyResponse>, cause: impl ToString) -> Self {
        Self { response: response.into(), cause: Some(cause.to_string()) }
    }

    /// Asks for a password. The client does not learn the cause, which would tell it which users exist.
    pub(super) fn of_password(realm: &str, cause: &str) -> Self {
        Self::new(challenge(format!("Basic realm=\"{realm}\", charset=\"UTF-8\"")), cause)
    }

    /// Asks for a token, and names the check that has failed (RFC 6750, section 3).
    pub(super) fn of_token(realm: &str, rejection: JwtRejection) -> Self {
        let error = match rejection {
            JwtRejection::Missing => String::new(),
            JwtRejection::Repeated => format!(", error=\"invalid_request\", error_description=\"{rejection}\""),
            _ => format!(", error=\"invalid_token\", error_description=\"{rejection}\""),
        };

        let mut response = challenge(format!("Bearer realm=\"{realm}\"{error}"));
        *response.body_mut() = BodySource::Memory(format!("{}: {rejection}\n", Reason::Unauthenticated.name()).into());
        Self::new(response, rejection)
    }
}

impl From<Reason> for AuthRefusal {
    fn from(reason: Reason) -> Self {
        Self { response: reason.into(), cause: None }
    }
}

fn challenge(text: String) -> ProxyResponse {
    let mut response = local_response(Reason::Unauthenticated);
    if let Ok(value) = HeaderValue::try_from(text) {
        response.headers_mut().insert(header::WWW_AUTHENTICATE, value);
    }
    response
}
