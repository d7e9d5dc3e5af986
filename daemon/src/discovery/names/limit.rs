//! Paces the DNS queries of one client that are forwarded to other servers (the generic cell rate algorithm).

use std::collections::HashMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// Time between a client's queries. 500 a second are half of what Amazon's resolver, the strictest common one, accepts from a host.
const INTERVAL: Duration = Duration::from_millis(2);
/// How far a client may be ahead of its rate: a burst of 1,000 queries.
const BURST: Duration = Duration::from_secs(2);
/// The longest wait. It leaves the servers most of the five seconds after which clients give up.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// Clients remembered; when there are more, those that have been quiet are forgotten.
const MAX_CLIENTS: usize = 4096;

/// For each client, the time at which all its queries would have been sent at the steady rate.
#[derive(Debug, Default)]
pub(super) struct ForwardLimiter(HashMap<IpAddr, Instant>);

impl ForwardLimiter {
    /// Reserves a client's next turn, and returns the time until then; `None` if too many of its queries wait.
    pub(super) fn reserve(&mut self, client: IpAddr, now: Instant) -> Option<Duration> {
        if self.0.len() >= MAX_CLIENTS && !self.0.contains_key(&client) {
            self.0.retain(|_, caught_up_at| *caught_up_at > now);
            if self.0.len() >= MAX_CLIENTS {
                return None;
            }
        }

        let caught_up_at = self.0.entry(client).or_insert(now);
        let ahead = caught_up_at.saturating_duration_since(now) + INTERVAL;
        let wait = ahead.saturating_sub(BURST);
        if wait > MAX_WAIT {
            return None;
        }
        *caught_up_at = now + ahead;
        Some(wait)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_waits_and_is_then_refused_and_others_are_not() {
        let (mut limiter, now) = (ForwardLimiter::default(), Instant::now());
        let [one, two] = ["10.42.1.4", "10.42.1.5"].map(|ip| ip.parse().unwrap());
        let waits = Vec::from_iter((0..5000).filter_map(|_| limiter.reserve(one, now)));
        assert_eq!((waits.len(), waits[999], waits[1000], waits[1499]), (1500, Duration::ZERO, INTERVAL, MAX_WAIT));
        assert_eq!(limiter.reserve(two, now), Some(Duration::ZERO));
    }

    #[test]
    fn client_that_waits_for_each_answer_is_never_refused() {
        let (mut limiter, start) = (ForwardLimiter::default(), Instant::now());
        let mut now = start;
        for _ in 0..6000 {
            now += limiter.reserve([10, 42, 1, 4].into(), now).unwrap();
        }
        assert_eq!(now - start, Duration::from_secs(10));
    }

    #[test]
    fn memory_is_bounded_and_quiet_clients_make_room() {
        let (mut limiter, now) = (ForwardLimiter::default(), Instant::now());
        let client = |number: u32| IpAddr::from(number.to_be_bytes());
        assert_eq!((0..10_000).filter_map(|number| limiter.reserve(client(number), now)).count(), MAX_CLIENTS);
        assert!(limiter.0.len() <= MAX_CLIENTS);
        assert!(limiter.reserve(client(20_000), now + INTERVAL).is_some());
    }
}
