//! The counters of each site and service. They are made on first use, and hold only what the daemon has not been told.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use overlay_control::api::{SiteStats, WAIT_BOUNDS_MS};
use overlay_routes::Reason;
use parking_lot::Mutex;

use super::event::ProxyEvent;

#[derive(Debug, Default)]
pub(crate) struct MetricSeries {
    has_updates: AtomicBool,
    statuses: [AtomicU64; 5],
    latencies: [AtomicU64; WAIT_BOUNDS_MS.len() + 1],
    latency_us: AtomicU64,
    sent_bytes: AtomicU64,
    reasons: Mutex<BTreeMap<Reason, u64>>,
    events: Mutex<BTreeMap<ProxyEvent, u64>>,
}

impl MetricSeries {
    pub(crate) fn count_response(&self, status: u16, reason: Option<Reason>, latency_us: u64) {
        self.statuses[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.latencies[WAIT_BOUNDS_MS.iter().take_while(|ms| **ms * 1000 < latency_us).count()].fetch_add(1, Relaxed);
        self.latency_us.fetch_add(latency_us, Relaxed);
        if let Some(reason) = reason {
            *self.reasons.lock().entry(reason).or_default() += 1;
        }
        self.has_updates.store(true, Relaxed);
    }

    pub(super) fn count_bytes(&self, bytes: u64) {
        self.sent_bytes.fetch_add(bytes, Relaxed);
        self.has_updates.store(true, Relaxed);
    }

    pub(crate) fn count(&self, event: ProxyEvent) {
        self.add(event, 1);
    }

    pub(crate) fn add(&self, event: ProxyEvent, times: u64) {
        if times > 0 {
            *self.events.lock().entry(event).or_default() += times;
            self.has_updates.store(true, Relaxed);
        }
    }

    /// The responses that have been counted. It resets nothing.
    pub(super) fn totals(&self) -> SiteStats {
        let load = |count: &AtomicU64| count.load(Relaxed);
        SiteStats {
            statuses: self.statuses.each_ref().map(load),
            waits: self.latencies.each_ref().map(load),
            wait_us: load(&self.latency_us),
            sent_bytes: load(&self.sent_bytes),
            reasons: self.reasons.lock().iter().map(|(reason, count)| (reason.name().to_owned(), *count)).collect(),
            ..SiteStats::default()
        }
    }

    fn take(&self, site: &str, service: &str) -> SiteStats {
        let take = |count: &AtomicU64| count.swap(0, Relaxed);
        let reasons = std::mem::take(&mut *self.reasons.lock());
        let events = std::mem::take(&mut *self.events.lock());

        SiteStats {
            site: site.to_owned(),
            service: service.to_owned(),
            statuses: self.statuses.each_ref().map(take),
            waits: self.latencies.each_ref().map(take),
            wait_us: take(&self.latency_us),
            sent_bytes: take(&self.sent_bytes),
            reasons: reasons.into_iter().map(|(reason, count)| (reason.name().to_owned(), count)).collect(),
            events: events.into_iter().map(|(event, count)| (event.name().to_owned(), count)).collect(),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct MetricsRegistry {
    series: Mutex<BTreeMap<(String, String), Arc<MetricSeries>>>,
    /// The sums of the events that have been taken. It is locked before `series`.
    taken_events: Mutex<BTreeMap<String, u64>>,
}

impl MetricsRegistry {
    pub(crate) fn series(&self, site: &str, service: &str) -> Arc<MetricSeries> {
        Arc::clone(self.series.lock().entry((site.to_owned(), service.to_owned())).or_default())
    }

    /// Takes what has been counted, and forgets the series that no site uses any more.
    pub(crate) fn take(&self) -> Vec<SiteStats> {
        let mut taken_events = self.taken_events.lock();
        let mut taken = Vec::new();
        self.series.lock().retain(|(site, service), series| {
            let is_in_use = Arc::strong_count(series) > 1;
            if series.has_updates.swap(false, Relaxed) {
                taken.push(series.take(site, service));
            }
            is_in_use
        });

        for (event, count) in taken.iter().flat_map(|figure| &figure.events) {
            *taken_events.entry(event.clone()).or_default() += count;
        }
        taken
    }

    /// The events of all series since the process began.
    pub(crate) fn event_totals(&self) -> BTreeMap<String, u64> {
        let taken_events = self.taken_events.lock();
        let mut totals = taken_events.clone();
        for series in self.series.lock().values() {
            for (event, count) in series.events.lock().iter() {
                *totals.entry(event.name().to_owned()).or_default() += count;
            }
        }
        totals
    }
}
