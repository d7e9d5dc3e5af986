//! The port at which the gateway's proxies and controllers answer the kubelet and Prometheus.

#![forbid(unsafe_code)]

mod page;
mod server;

pub use page::{MetricFamily, PrometheusPage};
pub use server::serve;
