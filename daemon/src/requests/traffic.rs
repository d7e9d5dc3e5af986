//! Requests that show traffic: captures, tracked flows and `flow watch`.

pub(super) mod capture;
pub(super) mod flows;
pub(super) mod queries;
pub(super) mod recordings;
mod site_counters;
pub(super) mod watch;
