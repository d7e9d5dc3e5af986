//! The queue of packets that wait for the labels of an address, and are denied when the labels do not come in time.
//!
//! A worker inserts a packet on [`Verdict::PendingLabels`](crate::Verdict::PendingLabels), requests the labels from the address's host, and decides all
//! pending packets again when the tables change. Everything is bounded: addresses, packets per address, total bytes and time. After
//! an address times out, its packets are denied at once for a while, so that a silent host cannot fill the queue again and again.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

/// How long packets wait for the labels of an address: three requests to its host, and a TCP client's second SYN.
pub const WAIT: Duration = Duration::from_secs(3);
/// How long the packets of an address are denied at once after that.
pub const DENIED: Duration = Duration::from_secs(3);
/// The interval between two requests for the labels of one address.
pub const ASK_EVERY: Duration = Duration::from_secs(1);
const MAX_ADDRESSES: usize = 256;
/// Most pending packets per address.
const MAX_PACKETS: usize = 16;
const MAX_BYTES: usize = 4 << 20;

#[derive(Debug)]
struct PendingPackets<T> {
    since: Instant,
    asked: Option<Instant>,
    packets: Vec<(T, usize)>,
}

/// Pending packets, by the address whose labels they need.
#[derive(Debug)]
pub struct PendingQueue<T> {
    entries: BTreeMap<IpAddr, PendingPackets<T>>,
    bytes: usize,
}

impl<T> Default for PendingQueue<T> {
    fn default() -> Self {
        Self { entries: BTreeMap::new(), bytes: 0 }
    }
}

impl<T> PendingQueue<T> {
    /// Whether no address is being waited for.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a packet of this length would be accepted: there is space, and its address has not timed out.
    #[must_use]
    pub fn has_room(&self, address: IpAddr, bytes: usize, now: Instant) -> bool {
        let has_space = match self.entries.get(&address) {
            Some(entry) => now.saturating_duration_since(entry.since) < WAIT && entry.packets.len() < MAX_PACKETS,
            None => self.entries.len() < MAX_ADDRESSES,
        };
        has_space && self.bytes + bytes <= MAX_BYTES
    }

    /// Queues a packet of this length.
    ///
    /// # Errors
    /// Returns the packet when [`Self::has_room`] is false; the caller denies it.
    pub fn insert(&mut self, address: IpAddr, packet: T, bytes: usize, now: Instant) -> Result<(), T> {
        if !self.has_room(address, bytes, now) {
            return Err(packet);
        }
        let new = || PendingPackets { since: now, asked: None, packets: Vec::new() };
        let entry = self.entries.entry(address).or_insert_with(new);
        self.bytes += bytes;
        entry.packets.push((packet, bytes));
        Ok(())
    }

    /// Removes all packets, in order of arrival per address, so that they can be decided again. Inserting a packet again does
    /// not restart its timeout.
    pub fn take(&mut self) -> Vec<T> {
        self.bytes = 0;
        self.entries.values_mut().flat_map(|entry| entry.packets.drain(..)).map(|(packet, _)| packet).collect()
    }

    /// Forgets addresses without pending packets. Call it after [`Self::take`], once the packets that still wait are back.
    pub fn prune(&mut self, now: Instant) {
        self.entries.retain(|_, entry| !entry.packets.is_empty() || now.saturating_duration_since(entry.since) >= WAIT);
    }

    /// The addresses whose labels must be requested now.
    pub fn poll_requests(&mut self, now: Instant) -> Vec<IpAddr> {
        let is_due = |entry: &PendingPackets<T>| {
            !entry.packets.is_empty()
                && entry.asked.is_none_or(|asked| now.saturating_duration_since(asked) >= ASK_EVERY)
        };
        let due = self.entries.iter_mut().filter(|(_, entry)| is_due(entry));
        due.map(|(address, entry)| {
            entry.asked = Some(now);
            *address
        })
        .collect()
    }

    /// Removes the packets that have timed out; the caller denies them.
    pub fn expire(&mut self, now: Instant) -> Vec<T> {
        let mut over = Vec::new();
        for entry in self.entries.values_mut() {
            if now.saturating_duration_since(entry.since) >= WAIT {
                for (packet, bytes) in entry.packets.drain(..) {
                    self.bytes -= bytes;
                    over.push(packet);
                }
            }
        }
        self.entries.retain(|_, entry| now.saturating_duration_since(entry.since) < WAIT + DENIED);
        over
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(n: u16) -> IpAddr {
        IpAddr::from([10, 42, (n >> 8) as u8, n as u8])
    }

    #[test]
    fn packets_wait_in_order_and_time_runs_on_for_those_that_come_back() {
        let (mut queue, start) = (PendingQueue::default(), Instant::now());
        for packet in 0..3 {
            assert_eq!(queue.insert(ip(1), packet, 100, start), Ok(()));
        }
        assert_eq!(queue.poll_requests(start), [ip(1)]);
        assert!(queue.poll_requests(start + Duration::from_millis(900)).is_empty());
        let later = start + Duration::from_secs(2);
        assert_eq!(queue.poll_requests(later), [ip(1)]);
        assert_eq!(queue.take(), [0, 1, 2]);
        assert_eq!(queue.insert(ip(1), 2, 100, later), Ok(()));
        queue.prune(later);
        assert!(queue.expire(later).is_empty());
        assert_eq!(queue.expire(start + WAIT), [2]);
        // Further packets are denied at once, and are queued again after a while.
        assert_eq!(queue.insert(ip(1), 3, 100, start + WAIT), Err(3));
        assert!(queue.expire(start + WAIT + DENIED).is_empty() && queue.is_empty());
        assert_eq!(queue.insert(ip(1), 4, 100, start + WAIT + DENIED), Ok(()));
    }

    #[test]
    fn address_whose_labels_came_is_forgotten() {
        let (mut queue, start) = (PendingQueue::default(), Instant::now());
        assert_eq!(queue.insert(ip(1), (), 100, start), Ok(()));
        assert_eq!(queue.take().len(), 1);
        queue.prune(start + Duration::from_secs(1));
        assert!(queue.is_empty());
    }

    #[test]
    fn everything_is_bounded() {
        let now = Instant::now();
        let mut queue = PendingQueue::default();
        let kept = |queue: &mut PendingQueue<()>, addresses: std::ops::Range<u16>, packets: usize, bytes: usize| {
            let one = |queue: &mut PendingQueue<()>, n| {
                (0..packets).filter(|_| queue.insert(ip(n), (), bytes, now).is_ok()).count()
            };
            addresses.map(|n| one(queue, n)).sum::<usize>()
        };
        assert_eq!(kept(&mut queue, 0..1, 100, 10), MAX_PACKETS);
        assert_eq!(kept(&mut queue, 0..1000, 1, 10), MAX_ADDRESSES - 1);
        let mut queue = PendingQueue::default();
        assert_eq!(kept(&mut queue, 0..100, 16, 64 << 10), MAX_BYTES / (64 << 10));
        assert_eq!(queue.expire(now + WAIT).len(), MAX_BYTES / (64 << 10));
        assert_eq!(kept(&mut queue, 200..201, 1, MAX_BYTES), 1, "what is over takes no room");
    }

    #[test]
    fn one_packet_address_or_byte_too_many_is_refused() {
        let (mut queue, now) = (PendingQueue::default(), Instant::now());
        for address in 0..256 {
            assert_eq!((0..17).filter(|_| queue.insert(ip(address), (), 1, now).is_ok()).count(), 16);
        }
        assert_eq!(queue.insert(ip(256), (), 1, now), Err(()));
        assert!(queue.expire(now + Duration::from_millis(2999)).is_empty());
        assert_eq!(queue.expire(now + Duration::from_secs(3)).len(), 256 * 16);
        let mut queue = PendingQueue::default();
        assert_eq!([4 << 20, 1].map(|bytes| queue.insert(ip(1), (), bytes, now)), [Ok(()), Err(())]);
    }
}
