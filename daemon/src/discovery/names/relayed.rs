//! The times at which Docker containers last asked their resolver.
//!
//! Docker's resolver forwards a query from the container's own address, so its packets look like those of a DNS forwarder inside the
//! container. But the plugin relays each query here first. A container that has had none relayed lately has sent such a packet itself.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The longest time that anybody looks back.
pub(crate) const MEMORY: Duration = Duration::from_secs(150);

#[derive(Debug)]
pub(crate) struct RelayedQueries {
    /// The start of the server. Earlier queries are unknown.
    since: Instant,
    latest: Mutex<HashMap<IpAddr, Instant>>,
}

impl RelayedQueries {
    pub(crate) fn new(now: Instant) -> Self {
        Self { since: now, latest: Mutex::default() }
    }

    pub(super) fn note(&self, container: IpAddr, now: Instant) {
        let mut latest = self.latest.lock();
        if latest.len() == latest.capacity() && !latest.contains_key(&container) {
            latest.retain(|_, at| now.saturating_duration_since(*at) <= MEMORY);
        }
        latest.insert(container, now);
    }

    /// Whether the container with these addresses may have asked its resolver within some time.
    pub(crate) fn may_have_asked(&self, addresses: &[IpAddr], within: Duration, now: Instant) -> bool {
        let latest = self.latest.lock();
        let mut times = addresses.iter().filter_map(|address| latest.get(address)).chain([&self.since]);
        times.any(|at| now.saturating_duration_since(*at) <= within)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_recent_query_or_a_recent_start_explains_a_packet() {
        let ([asking, silent], start) = ([[10, 42, 1, 4], [10, 42, 1, 5]].map(IpAddr::from), Instant::now());
        let (queries, after) = (RelayedQueries::new(start), |seconds| start + Duration::from_secs(seconds));
        queries.note(asking, after(100));

        let may_have_asked =
            |container, seconds| queries.may_have_asked(&[container], Duration::from_secs(15), after(seconds));
        assert!(may_have_asked(silent, 10) && may_have_asked(asking, 110));
        assert!(!may_have_asked(silent, 110) && !may_have_asked(asking, 120));
    }
}
