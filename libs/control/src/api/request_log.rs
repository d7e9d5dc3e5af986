//! Keeps what proxies report about their requests, for `tap` and `top`. A proxy faces the internet, so all of it is bounded.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use super::proxy::{RequestLine, SiteStats};
use super::site::TapBatch;

/// The most pairs of site and service that have counters.
const MAX_SERIES: usize = 16_384;
/// The most requests that wait for a tap.
const MAX_LINES: usize = 2048;
/// How long proxies go on reporting requests after a tap has last asked.
const TAP_TIMEOUT: Duration = Duration::from_secs(3);

/// The counters of proxies, and their latest requests while somebody taps them.
#[derive(Debug, Default)]
pub struct RequestLog {
    /// The metrics, by site and service.
    pub figures: BTreeMap<(String, String), SiteStats>,
    lines: VecDeque<RequestLine>,
    /// The number of all requests for a tap so far, the lost ones included.
    line_count: u64,
    tapped_until: Option<Instant>,
}

impl RequestLog {
    /// Adds to the counters. Those that have no room count under an empty site.
    pub fn add_stats(&mut self, stats: &[SiteStats]) {
        for more in stats.iter().filter(|it| it.site.len() + it.service.len() < 512) {
            let key = (more.site.clone(), more.service.clone());
            let has_capacity = self.figures.len() < MAX_SERIES || self.figures.contains_key(&key);
            let empty = |(site, service): &(String, String)| SiteStats {
                site: site.clone(),
                service: service.clone(),
                ..SiteStats::default()
            };
            self.figures.entry(if has_capacity { key } else { Default::default() }).or_insert_with_key(empty).add(more);
        }
    }

    /// Adds requests, and the number of those that the proxy has lost.
    pub fn add_lines(&mut self, lines: Vec<RequestLine>, lost: u64) {
        if self.is_tapped() {
            self.line_count = self.line_count.saturating_add(lost).saturating_add(lines.len() as u64);
            self.lines
                .extend(lines.into_iter().filter(|line| serde_json::to_vec(line).is_ok_and(|it| it.len() < 8192)));
            self.lines.drain(..self.lines.len().saturating_sub(MAX_LINES));
        }
    }

    /// Ends a tap that has stopped asking.
    pub fn handle_timeout(&mut self, now: Instant) {
        if self.tapped_until.take_if(|until| *until <= now).is_some() {
            self.lines = VecDeque::new();
        }
    }

    /// Whether somebody waits for requests.
    #[must_use]
    pub fn is_tapped(&self) -> bool {
        self.tapped_until.is_some()
    }

    /// The requests from a position on, or none for a new tap.
    pub fn tap(&mut self, from: Option<u64>, now: Instant) -> TapBatch {
        self.tapped_until = Some(now + TAP_TIMEOUT);
        let new = from.map_or(0, |from| self.line_count.saturating_sub(from));
        let kept = self.lines.len().min(usize::try_from(new).unwrap_or(usize::MAX));
        let lines = self.lines.range(self.lines.len() - kept..).cloned().collect();
        TapBatch { lines, lost: new - kept as u64, next: self.line_count }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_tap_is_told_what_it_has_lost() {
        let (mut log, now) = (RequestLog::default(), Instant::now());
        let from = log.tap(None, now).next;
        log.add_lines(vec![RequestLine::default(); MAX_LINES + 5], 2);
        let tapped = log.tap(Some(from), now);
        assert_eq!((tapped.lines.len(), tapped.lost), (MAX_LINES, 7));
        assert_eq!(log.tap(Some(tapped.next), now).lines, []);
    }
}
