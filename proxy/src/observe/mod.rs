//! Shows what the proxy does: counters, the access log, taps and spans. Each loses lines rather than slow a request.

mod metrics;
mod record;
mod sinks;
mod spans;

pub(crate) use metrics::Series;
pub(crate) use record::Record;
pub(crate) use sinks::{Observers, Wanted};
pub(crate) use spans::{Collector, Exporter, SpanIds};
