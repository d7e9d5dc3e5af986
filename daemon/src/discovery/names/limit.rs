//! Limits how many of one client's DNS queries are forwarded to other servers.

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::bucket::{Rate, TokenBucket};

/// Forwarded queries per client: half of the 1,024 packets a second that Amazon's resolver, the strictest common one, accepts from a host.
const RATE: Rate = Rate { per_second: 500, burst: 1000 };
/// Clients remembered; when there are more, those that have been quiet are forgotten.
const MAX_CLIENTS: usize = 4096;
/// Time after which an unused bucket is full.
const REFILL_TIME: Duration = Duration::from_secs(2);

/// A bucket for each client.
#[derive(Debug, Default)]
pub(super) struct ForwardLimiter(HashMap<IpAddr, TokenBucket>);

impl ForwardLimiter {
    /// Whether a client may ask once more.
    pub(super) fn take(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.0.len() >= MAX_CLIENTS && !self.0.contains_key(&client) {
            self.0.retain(|_, bucket| now.saturating_duration_since(bucket.last_used()) < REFILL_TIME);
            if self.0.len() >= MAX_CLIENTS {
                return false;
            }
        }
        self.0.entry(client).or_insert_with(|| TokenBucket::full(RATE, now)).take(RATE, 1, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_client_is_limited_and_others_are_not() {
        let (mut limiter, now) = (ForwardLimiter::default(), Instant::now());
        let [one, two] = ["10.42.1.4", "10.42.1.5"].map(|ip| ip.parse().unwrap());
        assert_eq!((0..5000).filter(|_| limiter.take(one, now)).count(), 1000);
        assert!(limiter.take(two, now));
        assert_eq!((0..5000).filter(|_| limiter.take(one, now + Duration::from_secs(1))).count(), 500);
    }

    #[test]
    fn memory_is_bounded_and_quiet_clients_make_room() {
        let (mut limiter, now) = (ForwardLimiter::default(), Instant::now());
        let client = |number: u32| IpAddr::from(number.to_be_bytes());
        assert_eq!((0..10_000).filter(|number| limiter.take(client(*number), now)).count(), MAX_CLIENTS);
        assert!(limiter.0.len() <= MAX_CLIENTS);
        assert!(limiter.take(client(20_000), now + REFILL_TIME));
    }
}
