//! The account of one request. It is counted when its response begins, and logged when it is dropped.

use std::sync::Arc;

use hyper::StatusCode;
use overlay_control::Timestamp;
use overlay_control::api::RequestLine;
use overlay_routes::{Reason, Rule};
use tokio::time::Instant;

use super::metrics::MetricSeries;
use super::sinks::{EnabledSinks, RequestObservers};
use crate::clock::unix_ms;

#[derive(Debug)]
pub(crate) struct RequestRecord {
    observers: &'static RequestObservers,
    pub(crate) started: Instant,
    series: Option<Arc<MetricSeries>>,
    /// The counters of its route or Ingress, at a Gateway.
    route: Option<Arc<MetricSeries>>,
    has_response: bool,
    /// The reason, if the proxy responds itself.
    pub(crate) reason: Option<Reason>,
    pub(crate) sent_bytes: u64,
    /// Its details, only if somebody wants them.
    details: Option<Box<RequestDetails>>,
}

#[derive(Debug)]
struct RequestDetails {
    line: RequestLine,
    sinks: EnabledSinks,
}

impl RequestRecord {
    pub(crate) fn new(observers: &'static RequestObservers, started: Instant, sinks: EnabledSinks) -> Self {
        let needs_details = sinks.is_logged || sinks.is_tapped || sinks.is_audited || sinks.span.is_some();
        let details = needs_details.then(|| {
            let at = Some(Timestamp::from_unix_ms(unix_ms()));
            let trace_id = sinks.span.map(|ids| ids.trace_id());
            Box::new(RequestDetails { line: RequestLine { at, trace_id, ..RequestLine::default() }, sinks })
        });
        Self {
            observers,
            started,
            series: None,
            route: None,
            has_response: false,
            reason: None,
            sent_bytes: 0,
            details,
        }
    }

    /// Adds details, if somebody wants them.
    pub(crate) fn describe(&mut self, add: impl FnOnce(&mut RequestLine)) {
        if let Some(details) = &mut self.details {
            add(&mut details.line);
        }
    }

    /// Has it written to the access log, even if that is off.
    pub(crate) fn force_log(&mut self) {
        if let Some(details) = &mut self.details {
            details.sinks.is_logged = true;
        }
    }

    pub(crate) fn count_under(&mut self, series: &Arc<MetricSeries>) {
        self.series = Some(Arc::clone(series));
    }

    /// Also counts it under the route or Ingress that a Gateway's rule comes from.
    pub(crate) fn count_under_route(&mut self, rule: &Rule) {
        self.route = self.observers.routes.of(rule);
    }

    fn route_series(&self) -> Option<&MetricSeries> {
        self.route.as_deref().or(self.observers.routes.rest())
    }

    pub(crate) fn series(&self) -> &MetricSeries {
        self.series.as_ref().unwrap_or(&self.observers.general)
    }

    /// Notes that the response begins.
    pub(crate) fn begin_response(&mut self, status: StatusCode) {
        let latency_us = self.started.elapsed().as_micros() as u64;
        let reason = self.reason;
        self.has_response = true;

        self.series().count_response(status.as_u16(), reason, latency_us);
        if let Some(route) = self.route_series() {
            route.count_response(status.as_u16(), reason, latency_us);
        }
        self.describe(|line| {
            line.status = status.as_u16();
            line.wait_us = latency_us;
            line.reason = reason.map(|reason| reason.name().to_owned());
        });
    }

    /// Notes a response of the proxy's own, with its usual status.
    pub(crate) fn refuse(&mut self, reason: Reason) {
        self.reason = Some(reason);
        self.begin_response(reason.status());
    }
}

impl Drop for RequestRecord {
    fn drop(&mut self) {
        if !self.has_response {
            self.refuse(Reason::ClientLeft);
        }
        self.series().count_bytes(self.sent_bytes);
        if let Some(route) = self.route_series() {
            route.count_bytes(self.sent_bytes);
        }

        if let Some(details) = self.details.take() {
            let RequestDetails { mut line, sinks } = *details;
            line.sent_bytes = self.sent_bytes;
            line.duration_us = self.started.elapsed().as_micros() as u64;
            self.observers.deliver(Box::new(line), sinks);
        }
    }
}
