//! The counters of each pair of client and service. Their number is a product, so each is kept small.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_control::api::{SiteStats, WAIT_BOUNDS_MS};

/// The most pairs. Further ones count under an empty client.
const MAX_PAIRS: usize = 16_384;
/// The most bytes of a pair's names.
const MAX_NAME_BYTES: usize = 512;
/// How long a pair outlasts its last request. Clients come and go, and would fill the table.
const RETENTION: Duration = Duration::from_secs(3600);

/// The counters of all pairs.
#[derive(Debug, Default)]
pub(crate) struct PairMetrics {
    /// Each client's pairs, sorted by service.
    by_client: BTreeMap<String, Vec<PairCounters>>,
    count: usize,
}

#[derive(Debug)]
struct PairCounters {
    service: Box<str>,
    counted: Instant,
    statuses: [u64; 5],
    waits: [u64; WAIT_BOUNDS_MS.len() + 1],
    wait_us: u64,
    sent_bytes: u64,
    /// Its reasons and events. Most pairs have none.
    named_counters: Option<Box<[BTreeMap<String, u64>; 2]>>,
}

impl PairCounters {
    fn new(metrics: SiteStats, counted: Instant) -> Self {
        let SiteStats { service, statuses, waits, wait_us, sent_bytes, reasons, events, .. } = metrics;
        let named_counters = (!reasons.is_empty() || !events.is_empty()).then(|| Box::new([reasons, events]));
        Self { service: service.into(), counted, statuses, waits, wait_us, sent_bytes, named_counters }
    }

    fn metrics(&self, client: &str) -> SiteStats {
        let Self { statuses, waits, wait_us, sent_bytes, .. } = *self;
        let [reasons, events] = self.named_counters.as_deref().cloned().unwrap_or_default();
        let (site, service) = (client.to_owned(), self.service.to_string());
        SiteStats { site, service, statuses, waits, wait_us, sent_bytes, reasons, events }
    }
}

impl PairMetrics {
    /// Adds the growth of a pair's counters. The figure's site is the client.
    pub(crate) fn add(&mut self, more: &SiteStats, now: Instant) {
        let find = |pairs: &[PairCounters], service: &str| pairs.binary_search_by(|it| (*it.service).cmp(service));
        let is_known = self.by_client.get(&more.site).is_some_and(|pairs| find(pairs, &more.service).is_ok());
        let has_capacity = is_known || self.count < MAX_PAIRS && more.site.len() + more.service.len() < MAX_NAME_BYTES;
        let (client, service) = if has_capacity { (&*more.site, &*more.service) } else { ("", "") };
        let pairs = self.by_client.entry(client.to_owned()).or_default();
        let at = find(pairs, service).unwrap_or_else(|at| {
            pairs.reserve_exact(1);
            pairs.insert(at, PairCounters::new(SiteStats { service: service.to_owned(), ..SiteStats::default() }, now));
            self.count += 1;
            at
        });
        let mut sum = pairs[at].metrics("");
        sum.add(more);
        pairs[at] = PairCounters::new(sum, now);
    }

    /// Forgets the pairs that have had no request for long.
    pub(crate) fn handle_timeout(&mut self, now: Instant) {
        self.by_client.retain(|_, pairs| {
            pairs.retain(|pair| now < pair.counted + RETENTION);
            !pairs.is_empty()
        });
        self.count = self.by_client.values().map(Vec::len).sum();
    }

    /// The counters of each pair, with the client in place of the site.
    pub(crate) fn stats(&self) -> impl Iterator<Item = SiteStats> {
        self.by_client.iter().flat_map(|(client, pairs)| pairs.iter().map(|pair| pair.metrics(client)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(client: usize, service: &str) -> SiteStats {
        let (site, service) = (format!("client c{client}"), service.to_owned());
        let events = [("retry".to_owned(), 1)].into();
        SiteStats { site, service, statuses: [0, 1, 0, 0, 0], events, ..SiteStats::default() }
    }

    #[test]
    fn pairs_add_up_are_bounded_and_are_forgotten_when_idle() {
        let (mut pairs, start) = (PairMetrics::default(), Instant::now());
        (0..MAX_PAIRS + 5).for_each(|client| pairs.add(&request(client, "api"), start));
        pairs.add(&request(0, "api"), start + RETENTION / 2);
        let beyond = pairs.stats().find(|it| it.site.is_empty()).map(|it| it.statuses[1]);
        assert_eq!((pairs.count, beyond), (MAX_PAIRS + 1, Some(5)));
        pairs.handle_timeout(start + RETENTION);
        let mut twice = request(0, "api");
        twice.add(&request(0, "api"));
        assert_eq!((pairs.count, pairs.stats().collect::<Vec<_>>()), (1, vec![twice]));
    }
}
