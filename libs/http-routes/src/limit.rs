//! Rate limits. All limits of a proxy share one bounded table, which outlives changes of the sites.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::num::NonZeroU32;
use std::time::Duration;

use http::HeaderName;
use overlay_wire::bucket::{Millis, Rate, TokenBucket};
use serde::{Deserialize, Serialize};

use crate::values::parsed;

/// The most buckets of one limit, and of all. Beyond that, new clients of a limit share one.
const MAX_BUCKETS: (usize, usize) = (32_768, 262_144);
/// The shortest time between two searches for buckets that are full again.
const SWEEP_EVERY_MS: u64 = 10_000;

parsed! {
    /// A number of requests, and the seconds in which they are allowed.
    Frequency((u32, u32)), "a rate such as 100/s, 30/m or 1000/h",
    |text| {
        let (count, unit) = text.split_once('/')?;
        let (_, seconds) = [("s", 1), ("m", 60), ("h", 3600)].into_iter().find(|(name, _)| *name == unit)?;
        Some((count.parse().ok().filter(|count| (1..=10_000_000).contains(count))?, seconds))
    }
}

/// The requests that share a bucket.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Deserialize)]
#[serde(try_from = "String")]
pub enum LimitBy {
    /// Those of one client.
    #[default]
    Client,
    /// All.
    Site,
    /// Those with one value of a header. Without the header, those of one client.
    Header(HeaderName),
}

impl LimitBy {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl TryFrom<String> for LimitBy {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        match text.as_str() {
            "client" => Ok(Self::Client),
            "site" => Ok(Self::Site),
            _ => (text.strip_prefix("header:").and_then(|name| name.trim().parse().ok()).map(Self::Header))
                .ok_or("write client, site or header:NAME"),
        }
    }
}

/// A limit on the rate of requests, for each proxy.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RateLimit {
    /// The rate.
    pub rate: Frequency,
    /// How many may come at once; the rate's own number if absent.
    pub burst: Option<NonZeroU32>,
    /// Which requests count together.
    #[serde(default, skip_serializing_if = "LimitBy::is_default")]
    pub by: LimitBy,
    /// A name under which equal limits in several rules of a site count together.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub group: Option<String>,
}

/// The address by which limits tell clients apart. An IPv6 client has a whole /64.
#[must_use]
pub fn client_key(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(_) => address,
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() & (u128::MAX << 64)).into(),
    }
}

/// The buckets of all limits.
#[derive(Debug, Default)]
pub struct RateLimiter {
    /// By limit and client, each with the time at which it is certainly full.
    buckets: BTreeMap<(u64, u64), (TokenBucket<Millis>, u64)>,
    /// The number of each limit's buckets.
    counts: BTreeMap<u64, usize>,
    swept_ms: u64,
}

impl RateLimiter {
    /// Counts a request. `key` has the hashes of the limit and of the client.
    ///
    /// # Errors
    /// With the time to wait, if the request exceeds the limit.
    pub fn take(&mut self, limit: &RateLimit, key: (u64, u64), now_ms: u64) -> Result<(), Duration> {
        if now_ms >= self.swept_ms + SWEEP_EVERY_MS {
            self.buckets.retain(|_, (_, full_ms)| *full_ms > now_ms);
            self.counts.clear();
            self.buckets.keys().for_each(|(limit, _)| *self.counts.entry(*limit).or_default() += 1);
            self.swept_ms = now_ms;
        }
        // A request costs one token for each second of the period, which keeps the rate a whole number.
        let (Frequency((count, seconds)), now) = (limit.rate.clone(), Millis(now_ms));
        let (count, cost) = (u64::from(count), u64::from(seconds));
        let rate = Rate { per_second: count, burst: limit.burst.map_or(count, |it| it.get().into()) * cost };
        let own = self.counts.entry(key.0).or_default();
        let has_capacity =
            *own < MAX_BUCKETS.0 && self.buckets.len() < MAX_BUCKETS.1 || self.buckets.contains_key(&key);
        let key = if has_capacity { key } else { (key.0, 0) };
        let (bucket, full_ms) = self.buckets.entry(key).or_insert_with(|| {
            *own += 1;
            (TokenBucket::full(rate, now), now_ms)
        });
        if !bucket.take(rate, cost, now) {
            return Err(Duration::from_nanos(rate.nanos_for(cost)));
        }
        *full_ms = now_ms.max(*full_ms) + (cost * 1000).div_ceil(count);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit() -> RateLimit {
        crate::values::read(serde_json::json!({ "rate": "6/m", "burst": 2 })).unwrap()
    }

    #[test]
    fn burst_passes_and_then_the_rate_counts_for_each_client() {
        let (mut limiter, limit) = (RateLimiter::default(), limit());
        let mut passes = |client, now_ms| limiter.take(&limit, (1, client), now_ms).is_ok();
        assert_eq!([passes(1, 0), passes(1, 0), passes(1, 0), passes(2, 0)], [true, true, false, true]);
        assert_eq!([passes(1, 9_999), passes(1, 10_000), passes(1, 10_001)], [false, true, false]);
    }

    #[test]
    fn flood_of_clients_is_bounded_and_gets_no_free_pass() {
        let (mut limiter, limit) = (RateLimiter::default(), limit());
        let passed =
            (1..=MAX_BUCKETS.0 as u64 + 100).filter(|client| limiter.take(&limit, (1, *client), 0).is_ok()).count();
        assert_eq!((passed, limiter.buckets.len()), (MAX_BUCKETS.0 + 2, MAX_BUCKETS.0 + 1));
        assert!((1..5).all(|client| limiter.take(&limit, (2, client), 0).is_ok()), "other limits keep their room");
        assert!(limiter.take(&limit, (1, 1), 60_000).is_ok() && limiter.buckets.len() == 1);
    }
}
