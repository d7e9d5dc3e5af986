//! Limits how often something happens to each node within a span of time.

use std::collections::BTreeMap;

/// A sliding-window limit on the number of events per key.
#[derive(Debug, Clone)]
pub struct SlidingWindowLimit {
    limit: usize,
    span_secs: u64,
    /// The times of the events in the last span, oldest first.
    recent: BTreeMap<String, Vec<u64>>,
}

impl SlidingWindowLimit {
    /// A quota of `limit` events in `span_secs`.
    #[must_use]
    pub fn new(limit: usize, span_secs: u64) -> Self {
        Self { limit, span_secs, recent: BTreeMap::new() }
    }

    /// The seconds until a key has quota again; `None` if it has some now.
    #[must_use]
    pub fn wait_secs(&self, key: &str, unix_now: u64) -> Option<u64> {
        let times = self.recent.get(key)?;
        let oldest = *times.get(times.len().checked_sub(self.limit)?)?;
        // An event in the future shows that the clock was set back.
        self.span_secs.checked_sub(unix_now.checked_sub(oldest)?).filter(|wait| *wait > 0)
    }

    /// Counts an event, and forgets those that no longer count.
    pub fn count(&mut self, key: &str, unix_now: u64) {
        self.recent.retain(|_, times| {
            times.retain(|at| unix_now.checked_sub(*at).is_some_and(|age| age < self.span_secs));
            !times.is_empty()
        });
        self.recent.entry(key.to_owned()).or_default().push(unix_now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_up_quota_returns_when_its_oldest_event_is_a_span_old() {
        let mut quota = SlidingWindowLimit::new(2, 100);
        quota.count("a", 1000);
        assert_eq!(quota.wait_secs("a", 1000), None);
        quota.count("a", 1030);
        assert_eq!((quota.wait_secs("a", 1040), quota.wait_secs("b", 1040)), (Some(60), None));
        assert_eq!((quota.wait_secs("a", 1100), quota.wait_secs("a", 900)), (None, None));
        quota.count("b", 1200);
        assert_eq!(quota.recent.len(), 1);
    }
}
