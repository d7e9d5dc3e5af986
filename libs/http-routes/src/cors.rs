//! Cross-origin requests, as the Fetch standard describes them.

use http::Method;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use overlay_wire::service::TimeSpan;
use serde::{Deserialize, Serialize};

use crate::names::is_below;
use crate::values::{FieldValue, parsed};

parsed! {
    /// An origin, whose host may begin with a wildcard, or `*`, or `null` for pages that have none.
    Origin(String), "an origin such as https://app.example.com or https://*.example.com, without a path",
    |text| {
        let is_host = |host: &str| !host.is_empty() && !host.strip_prefix("*.").unwrap_or(host).contains(['/', '*', ' ']);
        (text == "*" || text == "null" || text.split_once("://").is_some_and(|(_, host)| is_host(host))).then(|| text.to_ascii_lowercase())
    }
}

impl Origin {
    /// Whether every website can send it. Any page can get the origin `null` from a sandboxed frame.
    #[must_use]
    pub fn is_open_to_all(&self) -> bool {
        matches!(self.0.as_str(), "*" | "null")
    }
}

/// The other origins whose pages may use a site.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CorsPolicy {
    /// The origins.
    pub origins: Vec<Origin>,
    /// The methods that they may use beyond GET, HEAD and POST; `*` allows all.
    #[serde(default)]
    pub methods: Vec<FieldValue>,
    /// The headers that they may send; `*` allows all.
    #[serde(default)]
    pub headers: Vec<FieldValue>,
    /// The headers of responses that they may read.
    #[serde(default)]
    pub expose: Vec<FieldValue>,
    /// Whether browsers send cookies with such requests.
    #[serde(default)]
    pub credentials: bool,
    /// How long a browser may remember a preflight's response.
    pub max_age: Option<TimeSpan>,
}

/// Whether a request is a preflight.
#[must_use]
pub fn is_preflight(head: &Parts) -> bool {
    let has = |name| head.headers.contains_key(name);
    head.method == Method::OPTIONS && has(header::ORIGIN) && has(header::ACCESS_CONTROL_REQUEST_METHOD)
}

impl CorsPolicy {
    /// The request's origin, if it is allowed.
    #[must_use]
    pub fn allowed(&self, request: &HeaderMap) -> Option<HeaderValue> {
        let value = request.get(header::ORIGIN)?;
        let origin = value.to_str().ok()?;
        let fits = |Origin(allowed): &Origin| match allowed.split_once("*.") {
            Some((scheme, domain)) => origin.strip_prefix(scheme).is_some_and(|host| is_below(host, domain)),
            None => allowed == "*" || allowed == origin,
        };
        self.origins.iter().any(fits).then(|| value.clone())
    }

    /// The headers that only the response to a preflight has.
    #[must_use]
    pub fn preflight(&self, request: &HeaderMap) -> HeaderMap {
        let mut response = HeaderMap::new();
        if self.allowed(request).is_none() {
            return response;
        }
        for (allowed, asked, name) in [
            (&self.methods, header::ACCESS_CONTROL_REQUEST_METHOD, header::ACCESS_CONTROL_ALLOW_METHODS),
            (&self.headers, header::ACCESS_CONTROL_REQUEST_HEADERS, header::ACCESS_CONTROL_ALLOW_HEADERS),
        ] {
            // Browsers take `*` literally when they send cookies.
            match allowed.iter().any(|it| it.0 == "*") {
                true => response.extend(request.get(asked).map(|asked| (name, asked.clone()))),
                false => set_list(&mut response, name, allowed),
            }
        }
        response.extend(self.max_age.map(|age| (header::ACCESS_CONTROL_MAX_AGE, age.duration().as_secs().into())));
        response
    }

    /// Marks a response for an [allowed](Self::allowed) origin, or for none. The backend's own marks are replaced.
    pub fn mark(&self, origin: Option<HeaderValue>, response: &mut HeaderMap) {
        response.append(header::VARY, HeaderValue::from_static("origin"));
        response.remove(header::ACCESS_CONTROL_ALLOW_ORIGIN);
        response.remove(header::ACCESS_CONTROL_ALLOW_CREDENTIALS);
        let Some(origin) = origin else { return };
        response.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        if self.credentials {
            response.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, HeaderValue::from_static("true"));
        }
        set_list(response, header::ACCESS_CONTROL_EXPOSE_HEADERS, &self.expose);
    }
}

fn set_list(headers: &mut HeaderMap, name: HeaderName, values: &[FieldValue]) {
    let joined = values.iter().map(|value| value.0.as_bytes()).collect::<Vec<_>>().join(&b", "[..]);
    headers.extend(HeaderValue::from_bytes(&joined).ok().filter(|it| !it.is_empty()).map(|value| (name, value)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::normalise::tests::head;

    #[test]
    fn wildcard_allows_subdomains_with_the_same_scheme_and_port() {
        let cors: CorsPolicy =
            crate::values::read(serde_json::json!({ "origins": ["https://*.example.com"] })).unwrap();
        let is_allowed = |origin| cors.allowed(&head("GET /", &[("origin", origin)]).headers).is_some();
        assert!(is_allowed("https://a.b.example.com"));
        let others = [
            "https://evilexample.com",
            "http://a.example.com",
            "https://a.example.com:1",
            "https://a.example.com.evil",
            "null",
        ];
        assert_eq!(others.map(is_allowed), [false; 5]);
    }
}
