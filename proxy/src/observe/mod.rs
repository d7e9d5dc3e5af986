//! Shows what the proxy does: counters, the access log, taps and spans. Each loses lines rather than slow a request.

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
pub(crate) use sinks::{RequestObservers, SinkInterest};
pub(crate) use spans::{OtlpCollector, SpanExporter, SpanIds};
