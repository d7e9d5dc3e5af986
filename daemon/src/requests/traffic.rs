//! Requests that show traffic: captures, tracked flows, `flow watch`, and the paths that it can take.

pub(super) mod assessment;
pub(super) mod capture;
pub(super) mod exposure_context;
pub(super) mod flows;
pub(super) mod queries;
pub(super) mod recordings;
mod site_counters;
pub(super) mod watch;
