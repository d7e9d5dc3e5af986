//! Requests about the health of this host: `status`, `doctor` and the metrics.

pub(super) mod doctor;
pub(super) mod fallbacks;
pub(super) mod firewalls;
pub(super) mod metrics;
pub(super) mod next_start;
mod other_links;
pub(super) mod proxy_metrics;
mod slow_disk;
pub(super) mod status;
mod trust;
