//! Shows what the proxy does: metrics, the access log, taps (live streams of finished requests, sent to the daemon) and tracing spans.
//! The last three drop entries rather than slow a request.

mod event;
mod metrics;
mod record;
mod routes;
mod sinks;
mod spans;

pub(crate) use event::ProxyEvent;
pub(crate) use metrics::MetricSeries;
pub(crate) use record::RequestRecord;
pub(crate) use routes::RouteTotals;
pub(crate) use sinks::{EnabledSinks, RequestObservers};
pub(crate) use spans::{OtlpCollector, SpanExporter, SpanIds};
