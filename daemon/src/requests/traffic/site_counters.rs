//! A reading of the counters of a host's proxy, which can be cut to fit the answer to another member.

use std::cmp::Reverse;

use overlay_control::api::SiteStats;
use serde::{Deserialize, Serialize};

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct SiteCounters {
    /// The Unix time of the reading by its host's clock, so that delays and caches do not distort rates.
    pub(crate) at_ms: u64,
    pub(crate) figures: Vec<SiteStats>,
    /// The number of counters that were left out.
    pub(crate) more: usize,
}

impl SiteCounters {
    /// Keeps the busiest counters that fit this much JSON.
    pub(super) fn truncate(&mut self, max_bytes: usize) {
        self.figures.sort_by_key(|figure| Reverse(figure.statuses.into_iter().fold(0, u64::saturating_add)));

        let before = self.figures.len();
        let mut bytes = 0;
        self.figures.retain(|figure| {
            bytes += serde_json::to_vec(figure).map_or(0, |text| text.len() + 1);
            bytes <= max_bytes
        });
        self.more += before - self.figures.len();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_reading_keeps_the_busiest_and_counts_the_rest() {
        let figure = |requests| SiteStats { statuses: [0, requests, 0, 0, 0], ..SiteStats::default() };
        let mut counters = SiteCounters { at_ms: 0, figures: [1, 9, 5].map(figure).into(), more: 0 };
        let busiest = [9, 5].map(figure);

        counters.truncate(serde_json::to_vec(&busiest).unwrap().len());

        assert_eq!(counters.figures, busiest);
        assert_eq!(counters.more, 1);
    }
}
