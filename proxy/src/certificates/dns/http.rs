//! Requests to a provider's HTTP API. Redirects are not followed, so credentials go only to the address in the file.

use bytes::Bytes;
use hyper::header::{ACCEPT, CONTENT_TYPE, HeaderValue};
use hyper::{HeaderMap, Method, Request, Response, Uri};
use serde_json::Value;

use super::error::DnsError;
use crate::certificates::credentials::AcmeCredentials;
use crate::upstream::{FetchTrust, HttpFetcher};

pub(super) struct HttpClient<'a> {
    pub(super) fetcher: &'a HttpFetcher,
    pub(super) trust: &'a FetchTrust,
    pub(super) credentials: &'a AcmeCredentials,
}

impl HttpClient<'_> {
    /// Sends a request to a path below a base URL.
    pub(super) async fn send(
        &self,
        method: Method,
        base: &Uri,
        path: &str,
        login: &HeaderMap,
        body: Option<Value>,
    ) -> Result<Response<Bytes>, DnsError> {
        let body = body.map(|body| Bytes::from(body.to_string())).unwrap_or_default();
        let request = Request::builder().method(method).uri(join(base, path)).body(body);
        let mut request = request.map_err(|error| DnsError::ProviderUnreachable(error.to_string()))?;

        request.headers_mut().clone_from(login);
        for name in [ACCEPT, CONTENT_TYPE] {
            request.headers_mut().insert(name, HeaderValue::from_static("application/json"));
        }

        self.fetcher.fetch(request, self.trust).await.map_err(|error| {
            let cause = format!("{error:#}").replace(base.host().unwrap_or_default(), "[host]");
            DnsError::ProviderUnreachable(self.credentials.redact(&cause))
        })
    }
}

/// Appends to a URL's path, and keeps its query.
fn join(base: &Uri, path: &str) -> String {
    let base = base.to_string();
    let (start, query) = base.split_at(base.find('?').unwrap_or(base.len()));
    format!("{}/{path}{query}", start.trim_end_matches('/'))
}
