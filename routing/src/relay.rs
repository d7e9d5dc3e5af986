//! A relay's two decisions: where a datagram goes, and whether its sender is within the rate limit.
//!
//! A relay keeps nothing for a pair. It knows only its own members, so nothing can go stale. Gossip decides with its live state, and
//! workers with a [`RelayTable`]; both use [`forward`].

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::bucket::{Rate, TokenBucket};
use overlay_wire::relay::{RelayHeader, RelayLeg, ShortId, StreamId};

/// The period over which senders count as active.
const INTERVAL: Duration = Duration::from_millis(250);
/// The smallest burst, in bytes: four runs of datagrams.
const MIN_BURST: u64 = 256 << 10;

/// A proven path to a member that needs no relay: its UDP address, or a stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayHop {
    /// Where datagrams go.
    pub to: SocketAddr,
    /// The local address to send from, unless the kernel chooses.
    pub source: Option<IpAddr>,
    /// The tag by which the member knows this host.
    pub tag: [u8; 8],
}

/// A member, as far as relaying is concerned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RelayNeighbour {
    /// Its id.
    pub host: HostId,
    /// The path to it, if there is one and it uses relays.
    pub hop: Option<RelayHop>,
    /// Another address at which it has answered, while it moves between a stream and UDP.
    pub next_address: Option<SocketAddr>,
}

/// Decides where a datagram from `from` goes next, and with which header. Returns `None` unless it comes from the sender's proven address
/// and the receiver needs no second relay. A sender on a stream may use any stream, because it changes streams at a take-over.
#[inline]
#[must_use]
pub fn forward(
    from: SocketAddr,
    sender: &RelayNeighbour,
    receiver: &RelayNeighbour,
) -> Option<(RelayHop, RelayHeader)> {
    let proven = sender.hop?.to;
    let is_next_stream = StreamId::at(proven).and(StreamId::at(from)).is_some();
    let is_proven = proven == from || sender.next_address == Some(from) || is_next_stream;
    let hop = receiver.hop.filter(|_| is_proven && sender.host != receiver.host)?;
    Some((hop, RelayHeader { leg: RelayLeg::FromRelay, tag: hop.tag, other: ShortId::of(sender.host) }))
}

/// The members that know relays, for workers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RelayTable {
    /// Those that this host relays for, by the tag that each sends and by id.
    pub(crate) by_tag: BTreeMap<[u8; 8], RelayNeighbour>,
    pub(crate) by_id: BTreeMap<ShortId, RelayNeighbour>,
    /// The tag for an answer to each relay, by the tag that it sends.
    pub(crate) answer_tags: BTreeMap<[u8; 8], [u8; 8]>,
}

impl RelayTable {
    /// Applies [`forward`] to a datagram on its first leg. Also returns its sender.
    #[inline]
    #[must_use]
    pub fn forward(&self, from: SocketAddr, header: &RelayHeader) -> Option<(HostId, RelayHop, RelayHeader)> {
        let sender = self.by_tag.get(&header.tag)?;
        forward(from, sender, self.by_id.get(&header.other)?).map(|(hop, header)| (sender.host, hop, header))
    }

    /// Accepts a datagram on its second leg if its relay may relay for this host. Returns the header of an answer.
    #[inline]
    #[must_use]
    pub fn accept(&self, header: &RelayHeader) -> Option<RelayHeader> {
        self.answer_tags.get(&header.tag).map(|tag| RelayHeader {
            leg: RelayLeg::ToRelay,
            tag: *tag,
            other: header.other,
        })
    }
}

/// Shares a relay's rate among its senders. Each is sure of an even share, and may use what the others leave.
#[derive(Debug, Default)]
pub struct RelayShares {
    all: Option<TokenBucket>,
    senders: BTreeMap<HostId, TokenBucket>,
    sweep_at: Option<Instant>,
}

impl RelayShares {
    /// Whether a sender may pass this many bytes. `limit` is in bytes per second, and 0 is none.
    pub fn admit(&mut self, limit: u64, sender: HostId, bytes: u64, now: Instant) -> bool {
        if limit == 0 {
            return true;
        }
        if self.sweep_at.is_none_or(|at| at <= now) {
            self.sweep_at = Some(now + INTERVAL);
            self.senders.retain(|_, bucket| now.saturating_duration_since(bucket.last_used()) < INTERVAL);
        }
        let rate = Rate { per_second: limit, burst: (limit / 10).max(MIN_BURST) };
        let active = self.senders.len().max(1) as u64;
        let share = Rate { per_second: limit / active, burst: (rate.burst / 2 / active).max(bytes) };
        let all = self.all.get_or_insert_with(|| TokenBucket::full(rate, now));
        let own = self.senders.entry(sender).or_insert_with(|| TokenBucket::full(share, now));
        // The lower half of the common bucket is kept for senders within their share.
        let is_spare = all.has(rate, rate.burst / 2 + bytes, now);
        (own.take(share, bytes, now) || is_spare) && all.take(rate, bytes, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn neighbour(number: u8) -> RelayNeighbour {
        let hop = RelayHop { to: ([192, 0, 2, number], 51821).into(), source: None, tag: [number; 8] };
        RelayNeighbour { host: HostId([number; 16]), hop: Some(hop), next_address: None }
    }

    #[test]
    fn datagram_goes_on_only_from_a_proven_address_to_a_member_with_a_hop() {
        let (a, b) = (neighbour(1), neighbour(2));
        let (from, elsewhere) = (a.hop.unwrap().to, SocketAddr::from(([192, 0, 2, 1], 9)));
        let header = RelayHeader { leg: RelayLeg::FromRelay, tag: [2; 8], other: ShortId::of(a.host) };
        assert_eq!(forward(from, &a, &b), Some((b.hop.unwrap(), header)));
        assert_eq!(forward(elsewhere, &a, &b), None);
        assert!(forward(elsewhere, &RelayNeighbour { next_address: Some(elsewhere), ..a }, &b).is_some());
        assert_eq!(forward(StreamId(7).address(), &a, &b), None);
        assert_eq!(forward(from, &a, &a), None);
        assert_eq!(forward(from, &a, &RelayNeighbour { hop: None, ..b }), None);
        assert_eq!(forward(from, &RelayNeighbour { hop: None, ..a }, &b), None);
    }

    /// The percentage of 10 MB/s that passes for each sender, when each offers this many datagrams a millisecond.
    fn carried<const N: usize>(offered: [u64; N]) -> [u64; N] {
        let (mut shares, start, mut passed) = (RelayShares::default(), Instant::now(), [0; N]);
        for ms in 0..10_000 {
            for (sender, count) in offered.iter().enumerate() {
                let (host, now) = (HostId([sender as u8; 16]), start + Duration::from_millis(ms));
                passed[sender] += (0..*count).filter(|_| shares.admit(10_000_000, host, 1000, now)).count() as u64;
            }
        }
        passed.map(|datagrams| (datagrams + 500) / 1000)
    }

    #[test]
    fn rate_is_bounded_shared_evenly_and_never_left_unused() {
        assert!(matches!(carried([100]), [100..=101]));
        assert!(matches!(carried([200, 20]), [49..=52, 49..=52]), "{:?}", carried([200, 20]));
        assert!(matches!(carried([200, 1]), [89..=92, 10]), "{:?}", carried([200, 1]));
    }
}
