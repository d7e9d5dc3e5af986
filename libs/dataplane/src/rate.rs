//! Limits on rates: token buckets for bits and for packets, in both directions, by address and by peer.
//!
//! A bucket is one number: the time at which it will be full again (the generic cell rate algorithm, ITU-T I.371). A
//! packet passes while any tokens are left, and may leave the bucket in debt, so a large super-packet goes whole and
//! the long-term rate still holds. A packet over the rate is deferred until its send time, which is known on arrival, or
//! dropped if that time is too far away. A TCP stream then learns the rate from the queue's length and sustains it; with
//! drops alone it would reach only half. This module computes a time for each packet, and the caller queues the
//! packets.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use overlay_routing::fib::Fib;
use overlay_wire::bucket::{self, SharedBucket};
use overlay_wire::packet::Headers;
use overlay_wire::{PeerIndex, Prefix};

use crate::reason::DropReason;

const NANOS: u64 = 1_000_000_000;

/// The slowest rate in bits per second: one full packet in 12 s.
pub const MIN_RATE: u64 = 1000;
/// The fastest rate in bits per second, far above what a worker forwards.
pub const MAX_RATE: u64 = 1_000_000_000_000;
/// The default burst is this much time's worth of traffic, but at least [`MIN_BURST`].
const DEFAULT_BURST: Duration = Duration::from_millis(50);
/// Two super-packets, in bytes: with less a TCP stream would not get up to its rate.
pub(crate) const MIN_BURST: u64 = 128 * 1024;

/// How long a packet may wait, unless that is less than [`MIN_DEFERRED`] or more than [`MAX_DEFERRED`].
const USUAL_DELAY_LIMIT: Duration = Duration::from_millis(50);
/// At a slow rate this many bytes and packets may be deferred, for at most [`MAX_DELAY`]: enough for a TCP stream to
/// detect a lost packet from those that follow.
const MIN_DEFERRED: (u64, u64) = (32 * 1024, 16);
const MAX_DELAY: Duration = Duration::from_millis(500);
/// The upper bound at a fast rate.
const MAX_DEFERRED: (u64, u64) = (4 << 20, 4096);

/// The limit of one direction.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DirectionRate {
    /// Bits of inner IP packets per second.
    pub bits: Option<u64>,
    /// The burst in bytes; `None`: 50 ms' worth, at least 128 KiB.
    pub burst: Option<u64>,
    /// Inner packets per second.
    pub packets: Option<u64>,
}

impl DirectionRate {
    /// The burst in bytes; `None` without a bit rate.
    #[must_use]
    pub(crate) fn burst_bytes(&self) -> Option<u64> {
        let bits = self.bits?;
        let default = (u128::from(bits) * DEFAULT_BURST.as_nanos() / 8 / u128::from(NANOS)) as u64;
        Some(self.burst.unwrap_or_else(|| default.max(MIN_BURST)))
    }
}

/// A token bucket, and how long a packet may wait for it.
#[derive(Debug)]
struct ShapingBucket {
    tokens: SharedBucket,
    delay_limit_ns: u64,
}

impl ShapingBucket {
    /// `least` and `most` bound the backlog that may be deferred, in tokens.
    fn new(per_second: u64, burst: u64, (least, most): (u64, u64)) -> Self {
        let rate = bucket::Rate { per_second, burst };
        let nanos = |time: Duration| time.as_nanos() as u64;
        let delay_limit_ns =
            nanos(USUAL_DELAY_LIMIT).min(rate.nanos_for(most)).max(rate.nanos_for(least).min(nanos(MAX_DELAY)));
        Self { tokens: SharedBucket::full(rate), delay_limit_ns }
    }

    /// How long until a token is available, in nanoseconds; `None` if that is too long.
    #[inline]
    fn wait(&self, now_ns: u64) -> Option<u64> {
        let wait = self.tokens.delay_ns(now_ns);
        (wait <= self.delay_limit_ns).then_some(wait)
    }
}

/// One direction's buckets.
#[derive(Debug)]
struct DirectionBuckets {
    rate: DirectionRate,
    bits: Option<ShapingBucket>,
    packets: Option<ShapingBucket>,
}

impl DirectionBuckets {
    fn new(rate: DirectionRate) -> Self {
        let in_bits = |bytes: u64| bytes.saturating_mul(8);
        let waiting = (in_bits(MIN_DEFERRED.0), in_bits(MAX_DEFERRED.0));
        let bits =
            rate.bits.zip(rate.burst_bytes()).map(|(bits, burst)| ShapingBucket::new(bits, in_bits(burst), waiting));
        // The burst is a tenth of a second's worth, or the segments of a super-packet.
        let waiting = (MIN_DEFERRED.1, MAX_DEFERRED.1);
        let packets = rate.packets.map(|packets| ShapingBucket::new(packets, (packets / 10).max(64), waiting));
        Self { rate, bits, packets }
    }

    /// How long a packet has to wait, in nanoseconds.
    #[inline]
    fn check(&self, now_ns: u64) -> Result<u64, DropReason> {
        let wait = |bucket: &Option<ShapingBucket>, reason| match bucket {
            Some(bucket) => bucket.wait(now_ns).ok_or(reason),
            None => Ok(0),
        };
        let for_bits = wait(&self.bits, DropReason::RateLimit)?;
        Ok(for_bits.max(wait(&self.packets, DropReason::PacketRateLimit)?))
    }

    #[inline]
    fn charge(&self, load: PacketCost, now_ns: u64) {
        if let Some(bucket) = &self.bits {
            bucket.tokens.charge(load.bytes * 8, now_ns);
        }
        if let Some(bucket) = &self.packets {
            bucket.tokens.charge(u64::from(load.packets), now_ns);
        }
    }
}

/// The cost of a packet or super-packet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PacketCost {
    bytes: u64,
    packets: u32,
}

impl PacketCost {
    #[inline]
    pub(crate) fn of(headers: &Headers, segments: u32) -> Self {
        let repeated = u64::from(segments.saturating_sub(1)) * headers.payload_offset() as u64;
        Self { bytes: u64::from(headers.total_len) + repeated, packets: segments }
    }
}

/// A limit with its state, shared by all workers and kept when tables are replaced.
#[derive(Debug)]
pub struct SharedLimit {
    name: String,
    zero: Instant,
    from: DirectionBuckets,
    to: DirectionBuckets,
    dropped: [AtomicU64; 2],
}

impl SharedLimit {
    /// Makes a limit with full buckets. `from` is what the limited end sends, `to` what is sent to it; `zero` is any time
    /// before the first packet.
    #[must_use]
    pub fn new(name: &str, from: DirectionRate, to: DirectionRate, zero: Instant) -> Self {
        let dropped = [AtomicU64::new(0), AtomicU64::new(0)];
        Self { name: name.to_owned(), zero, from: DirectionBuckets::new(from), to: DirectionBuckets::new(to), dropped }
    }

    /// Its name in output.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The rates from and to the limited end.
    #[must_use]
    pub fn rates(&self) -> (DirectionRate, DirectionRate) {
        (self.from.rate, self.to.rate)
    }

    /// The numbers of dropped packets from and to the limited end.
    #[must_use]
    pub fn dropped(&self) -> (u64, u64) {
        (self.dropped[0].load(Ordering::Relaxed), self.dropped[1].load(Ordering::Relaxed))
    }

    #[inline]
    fn side(&self, side: LimitSide) -> &DirectionBuckets {
        match side {
            LimitSide::From => &self.from,
            LimitSide::To => &self.to,
        }
    }

    #[inline]
    fn now_ns(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.zero).as_nanos()).unwrap_or(u64::MAX / 2)
    }
}

/// Which end of a packet is limited.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LimitSide {
    From = 0,
    To = 1,
}

/// The limits in effect.
#[derive(Clone, Debug, Default)]
pub struct RateTable {
    by_address: Option<Fib<u32>>,
    by_peer: Vec<(PeerIndex, u32)>,
    limits: Vec<Arc<SharedLimit>>,
}

impl RateTable {
    /// Builds the table. A limit applies to its prefixes, by longest match, and to its peer.
    #[must_use]
    pub fn build(limits: Vec<(Arc<SharedLimit>, Vec<Prefix>, Option<PeerIndex>)>) -> Self {
        let mut table = Self::default();
        let mut addresses = Vec::new();
        for (index, (limit, prefixes, peer)) in (0u32..).zip(limits) {
            addresses.extend(prefixes.into_iter().map(|prefix| (prefix, index)));
            table.by_peer.extend(peer.map(|peer| (peer, index)));
            table.limits.push(limit);
        }
        if !addresses.is_empty() {
            table.by_address = Some(Fib::build(addresses));
        }
        table
    }

    /// The limits.
    #[must_use]
    pub fn limits(&self) -> &[Arc<SharedLimit>] {
        &self.limits
    }

    /// Whether nothing is limited.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.limits.is_empty()
    }

    fn at(&self, address: IpAddr) -> Option<u32> {
        self.by_address.as_ref()?.lookup(address).copied()
    }

    fn of_peer(&self, peer: Option<PeerIndex>) -> Option<u32> {
        let peer = peer?;
        self.by_peer.iter().find(|(own, _)| *own == peer).map(|(_, index)| *index)
    }

    /// Checks every limit on a packet, given its addresses and the peers it comes from and goes to, and charges them
    /// all if it passes and is real. Returns how long the packet must be deferred, or the index of the limit that
    /// refuses it.
    pub(crate) fn check(
        &self,
        (src, dst): (IpAddr, IpAddr),
        (peer_from, peer_to): (Option<PeerIndex>, Option<PeerIndex>),
        load: PacketCost,
        is_real: bool,
        now: Instant,
    ) -> Result<Duration, (DropReason, u32)> {
        let hits = self.hits((src, dst), (peer_from, peer_to));
        let mut longest = 0;
        for (index, side) in hits.into_iter().flatten() {
            let limit = &self.limits[index as usize];
            match limit.side(side).check(limit.now_ns(now)) {
                Ok(wait) => longest = longest.max(wait),
                Err(reason) => {
                    if is_real {
                        limit.dropped[side as usize].fetch_add(u64::from(load.packets), Ordering::Relaxed);
                    }
                    return Err((reason, index));
                }
            }
        }
        if is_real {
            self.charge_all(hits, load, now);
        }
        Ok(Duration::from_nanos(longest))
    }

    /// Whether any limit counts for packets between these ends, in either direction.
    pub(crate) fn concerns(&self, addresses: (IpAddr, IpAddr), peers: (Option<PeerIndex>, Option<PeerIndex>)) -> bool {
        [self.at(addresses.0), self.at(addresses.1), self.of_peer(peers.0), self.of_peer(peers.1)]
            .iter()
            .any(Option::is_some)
    }

    /// Charges every limit for a packet that passes regardless of them.
    pub(crate) fn charge(
        &self,
        addresses: (IpAddr, IpAddr),
        peers: (Option<PeerIndex>, Option<PeerIndex>),
        load: PacketCost,
        now: Instant,
    ) {
        self.charge_all(self.hits(addresses, peers), load, now);
    }

    fn charge_all(&self, hits: [Option<(u32, LimitSide)>; 4], load: PacketCost, now: Instant) {
        for (index, side) in hits.into_iter().flatten() {
            let limit = &self.limits[index as usize];
            limit.side(side).charge(load, limit.now_ns(now));
        }
    }

    /// The limits that count for a packet: of its two addresses and of the peers it comes from and goes to.
    #[inline]
    fn hits(
        &self,
        (src, dst): (IpAddr, IpAddr),
        (from, to): (Option<PeerIndex>, Option<PeerIndex>),
    ) -> [Option<(u32, LimitSide)>; 4] {
        [
            self.at(src).map(|index| (index, LimitSide::From)),
            self.at(dst).map(|index| (index, LimitSide::To)),
            self.of_peer(from).map(|index| (index, LimitSide::From)),
            self.of_peer(to).map(|index| (index, LimitSide::To)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::testing::{ip, prefix};

    const CONTAINER: &str = "10.42.1.5";

    fn table(from: DirectionRate, to: DirectionRate, zero: Instant) -> RateTable {
        RateTable::build(vec![(Arc::new(SharedLimit::new("web", from, to, zero)), vec![prefix("10.42.1.5/32")], None)])
    }

    fn pass(table: &RateTable, src: &str, dst: &str, load: PacketCost, now: Instant) -> Result<Duration, DropReason> {
        table.check((ip(src), ip(dst)), (None, None), load, true, now).map_err(|(reason, _)| reason)
    }

    /// The throughput of an endless supply in one direction, in bits per second after the burst.
    fn measured(rate: DirectionRate, load: PacketCost, gap: Duration, span: Duration) -> f64 {
        let zero = Instant::now();
        let table = table(rate, DirectionRate::default(), zero);
        let mut passed = 0u64;
        let (mut now, half) = (zero, zero + span / 2);
        while now < zero + span {
            let leaves = pass(&table, CONTAINER, "10.42.2.5", load, now).map(|wait| now + wait);
            if leaves.is_ok_and(|leaves| leaves >= half && leaves < zero + span) {
                passed += load.bytes * 8;
            }
            now += gap;
        }
        passed as f64 / (span / 2).as_secs_f64()
    }

    #[test]
    fn rate_is_kept_within_five_percent_from_one_megabit_to_two_gigabits() {
        for megabits in [1u64, 10, 100, 500, 1000, 2000] {
            let bits = megabits * 1_000_000;
            // Single packets, and super-packets of 64 KiB, offered at three times the rate.
            for load in [PacketCost { bytes: 1400, packets: 1 }, PacketCost { bytes: 65_000, packets: 46 }] {
                let gap = Duration::from_nanos(load.bytes * 8 * NANOS / bits / 3);
                // Long enough that the super-packet on the edge does not count.
                let span = (gap * 3 * 200).max(Duration::from_secs(2));
                let rate = DirectionRate { bits: Some(bits), burst: Some(256 * 1024), packets: None };
                let got = measured(rate, load, gap, span + Duration::from_secs(4));
                let error = (got / bits as f64 - 1.0).abs();
                assert!(error < 0.05, "{megabits} Mbit/s, {load:?}: {got}, off by {error:.3}");
            }
        }
    }

    #[test]
    fn burst_passes_at_once_and_then_only_what_fills() {
        let zero = Instant::now();
        let rate = DirectionRate { bits: Some(8_000_000), burst: Some(10_000), packets: None };
        let table = table(rate, DirectionRate::default(), zero);
        let load = PacketCost { bytes: 1000, packets: 1 };
        let waits = |now| -> Vec<Duration> {
            (0..100).filter_map(|_| pass(&table, CONTAINER, "10.42.2.5", load, now).ok()).collect()
        };
        let (ms, nothing) = (Duration::from_millis, Duration::ZERO);
        let first = waits(zero);
        assert_eq!(first.iter().filter(|wait| **wait == nothing).count(), 10);
        // One each millisecond, as the rate is, and the last after the longest wait.
        let later: Vec<Duration> = first.into_iter().filter(|wait| *wait > nothing).collect();
        assert!(
            later.iter().zip(0..).all(|(wait, number)| *wait - ms(number) <= Duration::from_micros(1)),
            "{later:?}"
        );
        assert_eq!(later.len(), 50);
        let dropped = 40;
        assert_eq!(table.limits()[0].dropped(), (dropped, 0));
        // Deferred packets come first.
        let then = waits(zero + ms(3));
        assert_eq!(then.len(), 3);
        assert!(then.iter().all(|wait| *wait > ms(47)), "{then:?}");
        let much_later = waits(zero + Duration::from_secs(60));
        assert_eq!(much_later.iter().filter(|wait| **wait == nothing).count(), 10, "it holds no more than the burst");
        assert_eq!(table.limits()[0].dropped(), (dropped + 97 + 40, 0));
    }

    #[test]
    fn packet_after_the_default_burst_waits() {
        let at_once = |rate: DirectionRate, bytes: u64| {
            let zero = Instant::now();
            let (table, load) = (table(rate, DirectionRate::default(), zero), PacketCost { bytes, packets: 1 });
            (0..2000).take_while(|_| pass(&table, CONTAINER, "10.42.2.5", load, zero) == Ok(Duration::ZERO)).count()
        };
        let bits = |bits| DirectionRate { bits: Some(bits), ..DirectionRate::default() };
        assert_eq!(at_once(bits(80_000_000), 1000), 500, "50 ms of traffic");
        assert_eq!(at_once(bits(8_000_000), 1024), 128, "at least 128 KiB");
        let packets = |packets| DirectionRate { packets: Some(packets), ..DirectionRate::default() };
        assert_eq!(at_once(packets(10_000), 100), 1000, "100 ms of packets");
        assert_eq!(at_once(packets(100), 100), 64, "at least 64 packets");
    }

    #[test]
    fn what_waits_is_bounded_in_time_and_in_bytes() {
        let delay_limit = |bits: u64| {
            let rate = DirectionRate { bits: Some(bits), burst: Some(1), packets: None };
            Duration::from_nanos(DirectionBuckets::new(rate).bits.expect("a bucket").delay_limit_ns)
        };
        assert_eq!(delay_limit(MIN_RATE), Duration::from_millis(500));
        assert_eq!(delay_limit(1_000_000), Duration::from_micros(262_144), "32 KiB");
        assert_eq!(delay_limit(100_000_000), Duration::from_millis(50));
        assert_eq!(delay_limit(10_000_000_000), Duration::from_nanos(3_355_443), "4 MiB");
    }

    #[test]
    fn directions_packets_and_other_addresses_are_told_apart() {
        let zero = Instant::now();
        let to = DirectionRate { packets: Some(100), ..DirectionRate::default() };
        let table = table(DirectionRate { bits: Some(MIN_RATE), burst: Some(100), packets: None }, to, zero);
        let (load, at_once) = (PacketCost { bytes: 10_000, packets: 128 }, Ok(Duration::ZERO));
        assert_eq!(pass(&table, CONTAINER, "10.42.2.5", load, zero), at_once);
        assert_eq!(pass(&table, CONTAINER, "10.42.2.5", load, zero), Err(DropReason::RateLimit));
        assert_eq!(pass(&table, "10.42.2.5", CONTAINER, load, zero), at_once, "what it gets is counted on its own");
        assert_eq!(pass(&table, "10.42.2.5", CONTAINER, load, zero), Err(DropReason::PacketRateLimit));
        assert_eq!(pass(&table, "10.42.2.5", "10.42.1.6", load, zero), at_once);
    }

    #[test]
    fn rehearsal_charges_nothing() {
        let zero = Instant::now();
        let table = table(
            DirectionRate { bits: Some(MIN_RATE), burst: Some(100), packets: None },
            DirectionRate::default(),
            zero,
        );
        let load = PacketCost { bytes: 1000, packets: 1 };
        let ends = (ip(CONTAINER), ip("10.42.2.5"));
        for _ in 0..10 {
            assert_eq!(table.check(ends, (None, None), load, false, zero), Ok(Duration::ZERO));
        }
        assert_eq!(table.check(ends, (None, None), load, true, zero), Ok(Duration::ZERO));
        assert_eq!(table.check(ends, (None, None), load, false, zero), Err((DropReason::RateLimit, 0)));
        assert_eq!(table.limits()[0].dropped(), (0, 0));
    }

    proptest! {
        #[test]
        fn any_rate_and_burst_never_passes_more_than_burst_and_rate(
            bits in MIN_RATE..=MAX_RATE, burst in any::<u32>(), sizes in prop::collection::vec(20u64..65_535, 1..50),
            gaps in prop::collection::vec(0u64..10_000_000, 1..50),
        ) {
            let zero = Instant::now();
            let rate = DirectionRate { bits: Some(bits), burst: Some(u64::from(burst)), packets: None };
            let table = table(rate, DirectionRate::default(), zero);
            let (mut now, mut last, mut passed, mut largest) = (zero, zero, 0u128, 0u128);
            for (bytes, gap) in sizes.iter().cycle().zip(gaps.iter().cycle()).take(100) {
                let load = PacketCost { bytes: *bytes, packets: 1 };
                if let Ok(wait) = pass(&table, CONTAINER, "10.42.2.5", load, now) {
                    prop_assert!(now + wait >= last, "one overtook another");
                    last = now + wait;
                    passed += u128::from(*bytes) * 8;
                    largest = largest.max(u128::from(*bytes) * 8);
                }
                now += Duration::from_nanos(*gap);
            }
            now = now.max(last);
            let filled = u128::from(bits) * now.duration_since(zero).as_nanos() / u128::from(NANOS);
            // A bit of rounding per packet, and the one that goes into debt.
            let rounding = 100 * (u128::from(bits) / u128::from(NANOS) + 1);
            prop_assert!(passed <= u128::from(burst) * 8 + filled + largest + rounding);
        }
    }
}
