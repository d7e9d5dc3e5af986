//! Rate limits: a bounded number of per-source token buckets, and one budget shared by all unknown sources.
//!
//! A *first contact* is gossip's handshake. A *mark* is a cheap MAC in its nonce, which tells it from junk (see [`ContactMark`]).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::HostId;
pub(super) use overlay_wire::bucket::{Rate, TokenBucket as Bucket};
use overlay_wire::prefix::{mask, to_bits};

use super::MAX_MEMBERS;
use crate::mark::ContactMark;

/// The most sources remembered at once.
const MAX_SOURCES: usize = 1024;
/// The datagrams that one mark pays for. A joiner repeats its request, and sends it to up to four addresses.
const USES_PER_MARK: u8 = 16;
/// The marks in each of the two generations that are remembered.
const MARKS_PER_GENERATION: usize = 8192;

/// Budgets for first contacts, each of which costs a key agreement and two signature verifications to check.
///
/// Sources that are endpoints of members have budgets of their own, so that a flood from elsewhere cannot starve them.
/// So have marked datagrams, which junk cannot imitate, and the greetings on streams, which name a member.
#[derive(Debug)]
pub(super) struct ContactLimiter {
    strangers: SourceBudgets,
    members: SourceBudgets,
    marked: SourceBudgets,
    hellos: SourceBudgets,
    mark_uses: MarkUses,
}

/// The uses of recent marks. Without them, copies of one captured datagram could use up the budget of all marked ones.
#[derive(Debug, Default)]
struct MarkUses {
    newer: BTreeMap<ContactMark, u8>,
    older: BTreeMap<ContactMark, u8>,
}

/// The budgets for one kind of source: one per source, and a shared one.
#[derive(Debug)]
struct SourceBudgets {
    shared: Bucket,
    buckets: BTreeMap<u128, Bucket>,
    /// The earliest time at which full buckets are removed again.
    next_sweep: Instant,
}

/// First contacts from one source: twenty a second.
const PER_SOURCE_RATE: Rate = Rate { per_second: 20, burst: 20 };
/// First contacts from all sources that are not known endpoints: about a tenth of a core. Members' endpoints share a
/// second budget of this size on top of their own, because anyone can forge a member's address to use up its budget.
const SHARED_RATE: Rate = Rate { per_second: 400, burst: 400 };
/// The shortest time between two sweeps of all sources. A source's bucket takes this long to recover from one contact.
const SWEEP_INTERVAL: Duration = Duration::from_millis(1000 / PER_SOURCE_RATE.per_second);

/// The budget that a source is charged to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SourceKind {
    /// The endpoint of a member.
    Member,
    /// A stream whose caller has named a member.
    Hello,
    Stranger,
}

impl ContactLimiter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            strangers: SourceBudgets::new(now),
            members: SourceBudgets::new(now),
            marked: SourceBudgets::new(now),
            hellos: SourceBudgets::new(now),
            mark_uses: MarkUses::default(),
        }
    }

    /// Whether the budget for marked datagrams pays for this one.
    pub(super) fn allow_marked(&mut self, ip: IpAddr, mark: ContactMark, now: Instant) -> bool {
        let uses = self.mark_uses.get(mark);
        let is_allowed = uses < USES_PER_MARK && self.marked.take_both(source_key(ip, 64), now);
        if is_allowed {
            self.mark_uses.set(mark, uses + 1);
        }
        is_allowed
    }

    /// Whether a first contact from `ip` may be checked.
    pub(super) fn allow(&mut self, ip: IpAddr, kind: SourceKind, now: Instant) -> bool {
        // A stranger may control a whole /64, whereas many members can share one.
        match kind {
            SourceKind::Member => {
                let own = self.members.take(source_key(ip, 128), now);
                own.unwrap_or(false) || self.members.shared.take(SHARED_RATE, 1, now)
            }
            SourceKind::Hello => self.hellos.take_both(source_key(ip, 64), now),
            SourceKind::Stranger => self.strangers.take_both(source_key(ip, 64), now),
        }
    }
}

/// The key of a source's budget: an IPv4 address, or the first bits of an IPv6 address.
fn source_key(ip: IpAddr, ipv6_bits: u8) -> u128 {
    let known = if ip.is_ipv4() { mask(32) } else { mask(ipv6_bits) };
    to_bits(ip) & known | u128::from(ip.is_ipv4())
}

impl MarkUses {
    fn get(&self, mark: ContactMark) -> u8 {
        self.newer.get(&mark).or_else(|| self.older.get(&mark)).copied().unwrap_or(0)
    }

    fn set(&mut self, mark: ContactMark, uses: u8) {
        if self.newer.len() >= MARKS_PER_GENERATION {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.insert(mark, uses);
    }
}

impl SourceBudgets {
    fn new(now: Instant) -> Self {
        Self { shared: Bucket::full(SHARED_RATE, now), buckets: BTreeMap::new(), next_sweep: now }
    }

    /// Charges the source's budget and the shared one, if both have tokens left.
    fn take_both(&mut self, source: u128, now: Instant) -> bool {
        // Check the shared budget first, so that sources it rejects are never tracked, however many are forged.
        self.shared.has(SHARED_RATE, 1, now)
            && self.take(source, now).unwrap_or(true)
            && self.shared.take(SHARED_RATE, 1, now)
    }

    /// Whether a source has budget left; `None` if too many other sources are active to track it.
    fn take(&mut self, source: u128, now: Instant) -> Option<bool> {
        if self.buckets.len() >= MAX_SOURCES && !self.buckets.contains_key(&source) {
            if now < self.next_sweep {
                return None;
            }
            self.next_sweep = now + SWEEP_INTERVAL;
            self.buckets.retain(|_, bucket| !bucket.has(PER_SOURCE_RATE, PER_SOURCE_RATE.burst, now));
            if self.buckets.len() >= MAX_SOURCES {
                return None;
            }
        }
        let bucket = self.buckets.entry(source).or_insert_with(|| Bucket::full(PER_SOURCE_RATE, now));
        Some(bucket.take(PER_SOURCE_RATE, 1, now))
    }
}

/// A separate budget for each member, so that one member cannot starve the others.
#[derive(Debug)]
pub struct MemberBudgets {
    rate: Rate,
    cost: u64,
    buckets: BTreeMap<HostId, Bucket>,
}

impl MemberBudgets {
    /// Allows each member `burst` actions at once, and then one per `every`.
    #[must_use]
    pub fn new(burst: u32, every: Duration) -> Self {
        let cost = every.as_millis() as u64;
        Self { rate: Rate { per_second: 1000, burst: cost * u64::from(burst) }, cost, buckets: BTreeMap::new() }
    }

    /// Takes one from a member's budget if there is one left.
    pub fn take(&mut self, member: HostId, now: Instant) -> bool {
        if self.buckets.len() >= 2 * MAX_MEMBERS && !self.buckets.contains_key(&member) {
            // Full budgets need no entry. If the table is still too large, the excess belongs to former members.
            let rate = self.rate;
            self.buckets.retain(|_, bucket| !bucket.has(rate, rate.burst, now));
            if self.buckets.len() >= 2 * MAX_MEMBERS {
                self.buckets.clear();
            }
        }
        let bucket = self.buckets.entry(member).or_insert_with(|| Bucket::full(self.rate, now));
        bucket.take(self.rate, self.cost, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flood_from_many_sources_leaves_members_their_budget() {
        let now = Instant::now();
        let mut limiter = ContactLimiter::new(now);
        let passed = (0..100_000u32)
            .filter(|n| limiter.allow(IpAddr::V4((0x0a00_0000 + n).into()), SourceKind::Stranger, now))
            .count();
        assert_eq!(passed as u64, SHARED_RATE.burst);
        let remembered = limiter.strangers.buckets.len() as u64;
        assert!(remembered <= SHARED_RATE.burst, "{remembered} sources are remembered of which nothing was looked at");
        assert!(limiter.allow("192.0.2.1".parse().expect("address"), SourceKind::Member, now));
    }

    #[test]
    fn forged_contacts_leave_a_member_some_of_its_budget() {
        let now = Instant::now();
        let mut limiter = ContactLimiter::new(now);
        let ip = "192.0.2.1".parse().expect("address");
        // Traffic from other ports at its address does not use its budget, and its own endpoint has more.
        for _ in 0..1000 {
            limiter.allow(ip, SourceKind::Stranger, now);
        }
        let passed = (0..1000).filter(|_| limiter.allow(ip, SourceKind::Member, now)).count();
        assert_eq!(passed as u64, PER_SOURCE_RATE.burst + SHARED_RATE.burst);
        // However many addresses are forged, the work is bounded and each member keeps its own budget.
        let others = (1..=100u8).map(|n| IpAddr::from([198, 51, 100, n]));
        let passed = others.flat_map(|ip| [ip; 100]).filter(|ip| limiter.allow(*ip, SourceKind::Member, now)).count();
        assert_eq!(passed as u64, 100 * PER_SOURCE_RATE.burst);
    }

    #[test]
    fn sources_are_swept_once_in_a_while_however_many_there_are() {
        let now = Instant::now();
        let mut limiter = ContactLimiter::new(now);
        let member = |n: u32| IpAddr::V4((0x0a00_0000 + n).into());
        (0..5000).for_each(|n| {
            limiter.allow(member(n), SourceKind::Member, now);
        });
        let deadline = limiter.members.next_sweep;
        assert_eq!((limiter.members.buckets.len(), deadline), (MAX_SOURCES, now + SWEEP_INTERVAL));
        (0..5000).for_each(|n| {
            limiter.allow(member(n), SourceKind::Member, now + SWEEP_INTERVAL / 2);
        });
        assert_eq!(limiter.members.next_sweep, deadline, "it is too early for another sweep");
        // Once they are quiet there is room for others.
        let later = now + Duration::from_secs(2);
        assert!(limiter.allow(member(9999), SourceKind::Member, later));
        assert_eq!(limiter.members.buckets.len(), 1);
    }

    #[test]
    fn share_of_one_member_is_its_own() {
        let now = Instant::now();
        let mut shares = MemberBudgets::new(3, Duration::from_secs(10));
        let host = |n: u32| HostId(u128::from(n).to_be_bytes());
        assert_eq!((0..10).filter(|_| shares.take(host(1), now)).count(), 3);
        assert!(shares.take(host(2), now), "another one has its own");
        assert!(!shares.take(host(1), now + Duration::from_secs(9)));
        assert!(shares.take(host(1), now + Duration::from_secs(19)));
        // Members come and go, and the state kept for them is bounded.
        (0..10_000).for_each(|n| {
            shares.take(host(n), now + Duration::from_secs(20));
        });
        assert!(shares.buckets.len() <= 2 * MAX_MEMBERS);
    }

    #[test]
    fn one_source_is_limited_to_its_rate_and_recovers() {
        let now = Instant::now();
        let mut limiter = ContactLimiter::new(now);
        let ip = "2001:db8::1".parse().expect("address");
        let passed = (0..100).filter(|_| limiter.allow(ip, SourceKind::Stranger, now)).count();
        assert_eq!(passed as u64, PER_SOURCE_RATE.burst);
        assert!(!limiter.allow("2001:db8::2".parse().expect("address"), SourceKind::Stranger, now));
        assert!(limiter.allow(ip, SourceKind::Stranger, now + Duration::from_secs(1)));
    }
}
