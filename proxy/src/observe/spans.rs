//! Traces: the header `traceparent` (W3C Trace Context), and the export of spans by OTLP over HTTP, in JSON.

use std::time::Duration;

use anyhow::ensure;
use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::{Request, Uri};
use overlay_control::ProblemCode;
use overlay_control::api::RequestLine;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::status::{SharedStatus, problem};
use crate::upstream::{FetchTrust, HttpFetcher};

const PARENT: &str = "traceparent";
/// The most spans that wait, and that one request to the collector carries.
pub(super) const MAX_SPANS: usize = 2048;
/// How long spans are gathered.
const GATHER: Duration = Duration::from_millis(500);

/// The place of a sampled request in its trace.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SpanIds {
    trace: u128,
    own: u64,
    parent: Option<u64>,
}

impl SpanIds {
    /// Continues the request's trace, or begins one, and makes this span the backend's parent. `None` if it is not sampled.
    pub(crate) fn begin(headers: &mut HeaderMap, sample_percent: f64) -> Option<Self> {
        let (trace, parent, is_sampled) = match headers.get(PARENT).and_then(parse) {
            Some((trace, parent, is_sampled)) => (trace, Some(parent), is_sampled),
            None => (fastrand::u128(1..), None, fastrand::f64() * 100.0 < sample_percent),
        };
        let ids = is_sampled.then(|| Self { trace, own: fastrand::u64(1..), parent })?;
        if parent.is_none() {
            headers.remove("tracestate");
        }
        headers.insert(PARENT, HeaderValue::try_from(format!("00-{}-{:016x}-01", ids.trace_id(), ids.own)).ok()?);
        Some(ids)
    }

    pub(crate) fn trace_id(&self) -> String {
        format!("{:032x}", self.trace)
    }
}

fn parse(value: &HeaderValue) -> Option<(u128, u64, bool)> {
    let mut parts = value.to_str().ok()?.split('-');
    let mut number = |digits| {
        let part = parts
            .next()
            .filter(|it| it.len() == digits && it.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f')))?;
        u128::from_str_radix(part, 16).ok()
    };
    let (version, trace, parent, flags) = (number(2)?, number(32)?, number(16)?, number(2)?);
    (version != 0xff && trace != 0 && parent != 0).then_some((trace, parent as u64, flags & 1 == 1))
}

/// The receiving end of finished spans.
#[derive(Debug)]
pub(crate) struct SpanExporter(pub(super) mpsc::Receiver<(SpanIds, Box<RequestLine>)>);

impl SpanExporter {
    /// Sends spans to the collector that `target` names, together with this host's name.
    pub(crate) async fn run(
        mut self,
        fetcher: &HttpFetcher,
        shared_status: &SharedStatus,
        target: impl Fn() -> Option<OtlpCollector>,
    ) {
        let mut batch = Vec::new();
        loop {
            let _ = tokio::time::timeout(GATHER * 10, self.0.recv_many(&mut batch, MAX_SPANS)).await;
            let spans: Vec<Value> = batch.drain(..).map(|(ids, line)| span(ids, &line)).collect();
            let Some(OtlpCollector { url, host, trust }) = target() else {
                shared_status.set_problems("spans", None);
                continue;
            };
            if spans.is_empty() {
                continue;
            }
            let resource = json!({ "attributes": [text("service.name", "overlay-proxy"), text("host.name", &host)] });
            let body = json!({ "resourceSpans": [{ "resource": resource, "scopeSpans": [{ "scope": { "name": "overlay-proxy" }, "spans": spans }] }] });
            let sent = async {
                let request = Request::post(url)
                    .header(header::CONTENT_TYPE, "application/json")
                    .body(body.to_string().into())?;
                let status = fetcher.fetch(request, &trust).await?.status();
                ensure!(status.is_success(), "the collector has answered {status}");
                Ok(())
            };
            let next = "check the proxy's `otlp`, which usually ends in :4318/v1/traces, and its `otlp_hosts`";
            shared_status.set_problems(
                "spans",
                sent.await.err().map(|why| problem(ProblemCode::ProxyFault, "spans are lost", why, next)),
            );
            tokio::time::sleep(GATHER).await;
        }
    }
}

/// The receiver of spans.
#[derive(Debug)]
pub(crate) struct OtlpCollector {
    pub(crate) url: Uri,
    /// This host's name.
    pub(crate) host: String,
    pub(crate) trust: FetchTrust,
}

fn text(key: &str, value: &str) -> Value {
    json!({ "key": key, "value": { "stringValue": value } })
}

/// A server span, or on the client's side of the mesh a client span, with the attributes of OpenTelemetry's conventions for HTTP.
fn span(ids: SpanIds, line: &RequestLine) -> Value {
    let client = line.client.map(|client| client.to_string());
    let texts = [
        ("http.request.method", Some(&line.method)),
        ("url.scheme", Some(&line.scheme)),
        ("url.path", Some(&line.path)),
        ("server.address", Some(&line.host)),
        ("client.address", client.as_ref()),
        ("user_agent.original", Some(&line.user_agent)),
        ("error.type", line.reason.as_ref().filter(|_| line.status >= 500)),
        ("overlay.client", line.client_name.as_ref()),
        ("overlay.rule", line.rule.as_ref()),
        ("overlay.service", line.service.as_ref()),
        ("overlay.instance", line.instance.as_ref()),
    ];
    let mut attributes: Vec<Value> = texts.into_iter().filter_map(|(key, value)| Some(text(key, value?))).collect();
    attributes.push(json!({ "key": "http.response.status_code", "value": { "intValue": line.status.to_string() } }));
    let start_ns = u128::from(line.at.map_or(0, |at| at.unix_ms())) * 1_000_000;
    json!({
        "traceId": ids.trace_id(),
        "spanId": format!("{:016x}", ids.own),
        "parentSpanId": ids.parent.map(|parent| format!("{parent:016x}")).unwrap_or_default(),
        "name": format!("{} {}", line.method, line.site.as_deref().unwrap_or_default()).trim_end(),
        "kind": if line.side == Some(overlay_wire::mesh::MeshSide::Client) { 3 } else { 2 },
        "startTimeUnixNano": start_ns.to_string(),
        "endTimeUnixNano": (start_ns + u128::from(line.duration_us) * 1000).to_string(),
        "attributes": attributes,
        "status": { "code": if line.status >= 500 { 2 } else { 0 } },
    })
}
