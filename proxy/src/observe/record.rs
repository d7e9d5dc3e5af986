//! The account of one request. It is counted when its answer begins, and logged when it is dropped.

use std::sync::Arc;
use tokio::time::Instant;

use overlay_control::Timestamp;
use overlay_control::api::RequestLine;
use overlay_routes::Reason;

use super::metrics::Series;
use super::sinks::{Observers, Wanted};
use crate::clock::unix_ms;

#[derive(Debug)]
pub(crate) struct Record {
    observers: &'static Observers,
    pub(crate) started: Instant,
    series: Option<Arc<Series>>,
    is_answered: bool,
    /// The reason, if the proxy answers itself.
    pub(crate) reason: Option<Reason>,
    pub(crate) sent_bytes: u64,
    /// Its details, only if somebody wants them.
    details: Option<Box<(RequestLine, Wanted)>>,
}

impl Record {
    pub(crate) fn new(observers: &'static Observers, started: Instant, wanted: Wanted) -> Self {
        let details = (wanted.is_logged || wanted.is_tapped || wanted.is_audited || wanted.span.is_some()).then(|| {
            let (at, trace_id) = (Some(Timestamp::from_unix_ms(unix_ms())), wanted.span.map(|ids| ids.trace_id()));
            Box::new((RequestLine { at, trace_id, ..RequestLine::default() }, wanted))
        });
        Self { observers, started, series: None, is_answered: false, reason: None, sent_bytes: 0, details }
    }

    /// Adds details, if somebody wants them.
    pub(crate) fn describe(&mut self, add: impl FnOnce(&mut RequestLine)) {
        if let Some(details) = &mut self.details {
            add(&mut details.0);
        }
    }

    /// Has it written to the access log, even if that is off.
    pub(crate) fn log(&mut self) {
        self.details.iter_mut().for_each(|details| details.1.is_logged = true);
    }

    pub(crate) fn count_under(&mut self, series: &Arc<Series>) {
        self.series = Some(Arc::clone(series));
    }

    pub(crate) fn series(&self) -> &Series {
        self.series.as_ref().unwrap_or(&self.observers.general)
    }

    /// Notes that the answer begins.
    pub(crate) fn answer(&mut self, status: u16) {
        let (wait_us, reason) = (self.started.elapsed().as_micros() as u64, self.reason);
        self.is_answered = true;
        self.series().count_answer(status, reason, wait_us);
        self.describe(|line| {
            (line.status, line.wait_us, line.reason) = (status, wait_us, reason.map(|it| it.name().to_owned()))
        });
    }

    /// Notes an answer of the proxy's own, with its usual status.
    pub(crate) fn refuse(&mut self, reason: Reason) {
        self.reason = Some(reason);
        self.answer(reason.status().as_u16());
    }
}

impl Drop for Record {
    fn drop(&mut self) {
        if !self.is_answered {
            self.refuse(Reason::ClientLeft);
        }
        self.series().count_bytes(self.sent_bytes);
        if let Some((line, wanted)) = self.details.take().map(|details| *details) {
            let (sent_bytes, duration_us) = (self.sent_bytes, self.started.elapsed().as_micros() as u64);
            self.observers.deliver(Box::new(RequestLine { sent_bytes, duration_us, ..line }), wanted);
        }
    }
}
