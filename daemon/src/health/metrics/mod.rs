//! Metrics for a collector: their definitions, the text page, and the server that serves it.
//!
//! Nothing here runs on the packet path: existing counters are read when the page is requested.

pub(crate) mod definitions;
mod http_metrics;
mod page;
mod server;
#[cfg(test)]
mod tests;

pub(crate) use definitions::Metric;
pub(crate) use http_metrics::HttpMetrics;
pub(crate) use page::{CONTENT_TYPE, MetricsSnapshot};
pub(crate) use server::{MetricsServer, MetricsSource, ScrapeTimeouts};
