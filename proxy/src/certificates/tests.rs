//! Runs the manager's real loop under paused time, on hosts that share a fake authority and a network in memory.

mod authority;
mod cluster;
mod directories;
mod exposure;
mod files;
mod formats;
mod hidden;
mod inner;
mod limits;
mod network;
mod orders;
mod resuming;
mod sharing;
mod wildcards;

/// The site of most tests.
const SITE: &str = "shop.example.test";
/// Requests for it reach only the fake authority.
const LETS_ENCRYPT: &str = "https://acme-v02.api.letsencrypt.org/directory";

// All times in these tests are in seconds.
const HOUR: u64 = 3600;
const DAY: u64 = 24 * HOUR;

fn unix_s() -> u64 {
    crate::clock::unix_ms() / 1000
}
