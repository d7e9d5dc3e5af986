//! The counters of each site and service. They are made on first use, and hold only what the daemon has not been told.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use overlay_control::api::{SiteFigure, WAIT_BOUNDS_MS};
use overlay_routes::Reason;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub(crate) struct Series {
    has_news: AtomicBool,
    statuses: [AtomicU64; 5],
    waits: [AtomicU64; WAIT_BOUNDS_MS.len() + 1],
    wait_us: AtomicU64,
    sent_bytes: AtomicU64,
    reasons: Mutex<BTreeMap<Reason, u64>>,
    events: Mutex<BTreeMap<&'static str, u64>>,
}

impl Series {
    pub(crate) fn count_answer(&self, status: u16, reason: Option<Reason>, wait_us: u64) {
        self.statuses[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.waits[WAIT_BOUNDS_MS.iter().take_while(|ms| **ms * 1000 < wait_us).count()].fetch_add(1, Relaxed);
        self.wait_us.fetch_add(wait_us, Relaxed);
        reason.inspect(|reason| *self.reasons.lock().entry(*reason).or_default() += 1);
        self.has_news.store(true, Relaxed);
    }

    pub(super) fn count_bytes(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
        self.has_news.store(true, Relaxed);
    }

    /// Counts an event. `docs/reference/proxy.md` lists them.
    pub(crate) fn count(&self, event: &'static str, times: u64) {
        if times > 0 {
            *self.events.lock().entry(event).or_default() += times;
            self.has_news.store(true, Relaxed);
        }
    }

    fn take(&self, (site, service): &(String, String)) -> SiteFigure {
        let take = |count: &AtomicU64| count.swap(0, Relaxed);
        let (reasons, events) = (std::mem::take(&mut *self.reasons.lock()), std::mem::take(&mut *self.events.lock()));
        SiteFigure {
            site: site.clone(),
            service: service.clone(),
            statuses: self.statuses.each_ref().map(take),
            waits: self.waits.each_ref().map(take),
            wait_us: take(&self.wait_us),
            sent_bytes: take(&self.sent_bytes),
            reasons: reasons.into_iter().map(|(reason, count)| (reason.name().to_owned(), count)).collect(),
            events: events.into_iter().map(|(event, count)| (event.to_owned(), count)).collect(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Metrics(Mutex<BTreeMap<(String, String), Arc<Series>>>);

impl Metrics {
    pub(crate) fn series(&self, site: &str, service: &str) -> Arc<Series> {
        Arc::clone(self.0.lock().entry((site.to_owned(), service.to_owned())).or_default())
    }

    /// Takes what has been counted, and forgets the series that no site uses any more.
    pub(crate) fn take(&self) -> Vec<SiteFigure> {
        let mut taken = Vec::new();
        self.0.lock().retain(|key, series| {
            let is_in_use = Arc::strong_count(series) > 1;
            taken.extend(series.has_news.swap(false, Relaxed).then(|| series.take(key)));
            is_in_use
        });
        taken
    }
}
