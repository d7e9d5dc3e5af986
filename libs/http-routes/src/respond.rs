//! A fixed response, which a rule gives in place of a service's.

use http::{HeaderValue, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::values::{FieldValue, ValidationError, read};

/// The statuses that never have content (RFC 9110, sections 15.3.5, 15.3.6 and 15.4.5).
const WITHOUT_CONTENT: [StatusCode; 3] = [StatusCode::NO_CONTENT, StatusCode::RESET_CONTENT, StatusCode::NOT_MODIFIED];

/// A checked response. It is written as a table, or as its status or its body alone.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(try_from = "Value", into = "RawResponse")]
pub struct FixedResponse {
    /// Its status, from 200 to 599.
    pub status: StatusCode,
    /// Its content.
    pub body: String,
    content_type: Option<FieldValue>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawResponse {
    status: Option<i64>,
    #[serde(default)]
    body: String,
    content_type: Option<FieldValue>,
}

impl FixedResponse {
    pub(crate) fn not_found() -> Self {
        Self { status: StatusCode::NOT_FOUND, body: String::new(), content_type: None }
    }

    /// The type of its content, which is plain text by default.
    #[must_use]
    pub fn content_type(&self) -> HeaderValue {
        match &self.content_type {
            Some(given) => given.0.clone(),
            None => HeaderValue::from_static("text/plain; charset=utf-8"),
        }
    }

    /// Whether it is an error, so that its rule closes a path.
    #[must_use]
    pub fn is_refusal(&self) -> bool {
        self.status >= StatusCode::BAD_REQUEST
    }
}

impl TryFrom<Value> for FixedResponse {
    type Error = ValidationError;

    fn try_from(written: Value) -> Result<Self, ValidationError> {
        let RawResponse { status, body, content_type } = read(match written {
            Value::Number(status) => json!({ "status": status }),
            // As a body, it would make a refusal look like a success.
            Value::String(text) if text.parse::<StatusCode>().is_ok() => {
                return Err(ValidationError::new(
                    "",
                    "write a status without quotes, or put this text into `respond.body`",
                ));
            }
            Value::String(body) => json!({ "body": body }),
            table @ Value::Object(_) => table,
            _ => return Err(ValidationError::new("", "give a status, a string, or a table with `status` and `body`")),
        })?;

        let status = match u16::try_from(status.unwrap_or(200)) {
            Ok(code @ 200..=599) => StatusCode::from_u16(code).expect("it has three digits"),
            _ => return Err(ValidationError::new("status", "write 200 to 599")),
        };
        if WITHOUT_CONTENT.contains(&status) && !body.is_empty() {
            return Err(ValidationError::new(
                "body",
                format!("a response with the status {} has none", status.as_u16()),
            ));
        }
        Ok(Self { status, body, content_type })
    }
}

impl From<FixedResponse> for RawResponse {
    fn from(response: FixedResponse) -> Self {
        Self { status: Some(response.status.as_u16().into()), body: response.body, content_type: response.content_type }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Site;

    #[test]
    fn bad_response_is_refused_with_its_key_and_cause() {
        for (site, start) in [
            (json!({ "respond": 101 }), "respond: status: write 200"),
            (json!({ "respond": 65_736 }), "respond: status: write 200"),
            (json!({ "respond": "404" }), "respond: write a status without quotes"),
            (json!({ "respond": true }), "respond: give a status"),
            (json!({ "respond": { "status": 204, "body": "x" } }), "respond: body:"),
            (json!({ "respond": { "content_type": "a\r\nb" } }), "respond: content_type:"),
            (json!({ "respond": 404, "to": "a" }), "to: give one of"),
        ] {
            let fault = Site::parse("a.test", &site.to_string()).unwrap_err().to_string();
            assert!(fault.starts_with(start), "{site}: {fault}");
        }
    }
}
