//! Packets that a rate limit delays, queued until the time that the limit set for them.
//!
//! Memory is bounded here for all limits together; each limit bounds the delay of its own packets. Packets between the same
//! addresses stay in order: a packet without a delay is queued behind those that are due but not yet sent.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::io::IoSlice;
use std::sync::Arc;
use std::time::Instant;

use overlay_dataplane::PacketOrigin;
use overlay_wire::offload::VnetHeader;
use overlay_wire::packet::Headers;
use overlay_wire::{Mtu, PeerIndex};

use super::Worker;
use super::buffers::{BufferPool, PooledPacket};
use super::context::BatchContext;
use super::packet::{Segmentation, SuperPacket};
use super::verdict::NextHop;
use crate::peers::TunnelPeer;
use crate::snapshot::Snapshot;

/// Most bytes of buffers in use.
const MAX_BYTES: usize = 32 << 20;
/// Most packets sent in one iteration.
const PER_ITERATION: usize = 64;
/// Slots for pairs of addresses. A collision only costs a packet one more iteration.
const PAIR_SLOTS: usize = 256;

/// A next hop that stays valid when the snapshot changes.
#[derive(Debug, Clone)]
pub(super) enum DeferredTarget {
    /// Into the TUN.
    Device,
    /// To a peer, with the index that it had and the size of fragments, if any.
    Peer(Arc<TunnelPeer>, PeerIndex, Option<Mtu>),
}

/// A packet and the time at which it is due.
#[derive(Debug)]
struct DeferredPacket {
    due_at: Instant,
    /// Keeps packets in order that are due at the same time.
    number: u64,
    pair: u8,
    target: DeferredTarget,
    vnet: VnetHeader,
    packet: PooledPacket,
}

impl PartialEq for DeferredPacket {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other) == Ordering::Equal
    }
}

impl Eq for DeferredPacket {}

impl PartialOrd for DeferredPacket {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DeferredPacket {
    /// The first to leave is the greatest.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.due_at, other.number).cmp(&(self.due_at, self.number))
    }
}

/// The deferred packets of one worker.
#[derive(Debug)]
pub(super) struct DeferredQueue {
    heap: BinaryHeap<DeferredPacket>,
    /// Packets for peers that became due while an underlay socket was full.
    blocked_packets: Vec<DeferredPacket>,
    used_bytes: usize,
    number: u64,
    /// The number of queued packets per pair of addresses.
    pairs: [u16; PAIR_SLOTS],
}

impl Default for DeferredQueue {
    fn default() -> Self {
        Self { heap: BinaryHeap::new(), blocked_packets: Vec::new(), used_bytes: 0, number: 0, pairs: [0; PAIR_SLOTS] }
    }
}

/// The slot of a packet's addresses among [`PAIR_SLOTS`].
fn pair_of(packet: &[u8]) -> u8 {
    let is_ipv6 = packet.first().is_some_and(|byte| byte >> 4 == 6);
    let addresses = packet.get(if is_ipv6 { 8..40 } else { 12..20 }).unwrap_or_default();
    addresses.iter().fold(0, |pair: u8, byte| pair.rotate_left(3) ^ byte)
}

impl DeferredQueue {
    /// When the next packet is due.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.heap.peek().map(|entry| entry.due_at)
    }

    /// Whether a packet is due.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        self.next_due().is_some_and(|next_due| next_due <= now)
    }

    /// Whether a packet that left now would overtake others between the same addresses.
    fn would_overtake(&self, packet: &[u8], now: Instant) -> bool {
        self.is_due(now) && self.pairs[usize::from(pair_of(packet))] > 0
    }

    /// Queues a copy of a packet. Returns whether there was space.
    fn insert<'a>(
        &mut self,
        buffers: &mut BufferPool,
        due_at: Instant,
        target: DeferredTarget,
        vnet: VnetHeader,
        parts: impl Iterator<Item = &'a [u8]> + Clone,
    ) -> bool {
        let capacity = BufferPool::capacity_for(parts.clone().map(<[u8]>::len).sum());
        if capacity.is_none_or(|capacity| self.used_bytes + capacity > MAX_BYTES) {
            return false;
        }
        let Some(packet) = buffers.copy(parts) else { return false };
        let pair = pair_of(packet.bytes());
        self.pairs[usize::from(pair)] += 1;
        self.used_bytes += packet.capacity();
        self.number += 1;
        self.heap.push(DeferredPacket { due_at, number: self.number, pair, target, vnet, packet });
        true
    }

    fn pop_due(&mut self, now: Instant) -> Option<DeferredPacket> {
        if !self.is_due(now) {
            return None;
        }
        let entry = self.heap.pop()?;
        self.pairs[usize::from(entry.pair)] -= 1;
        self.used_bytes -= entry.packet.capacity();
        Some(entry)
    }

    /// Sets aside due packets for peers, so that packets for the device behind them can leave.
    fn set_aside(&mut self, now: Instant) {
        let is_stuck = |entry: &DeferredPacket| entry.due_at <= now && matches!(entry.target, DeferredTarget::Peer(..));
        while self.heap.peek().is_some_and(is_stuck) {
            self.blocked_packets.extend(self.heap.pop());
        }
    }

    /// Puts back the packets that were set aside, once the underlay has space again.
    pub(super) fn resume(&mut self) {
        self.heap.extend(self.blocked_packets.drain(..));
    }
}

impl Worker {
    /// Whether the packet that was decided last must be deferred: because of a rate limit, or to stay behind deferred packets.
    #[inline]
    pub(super) fn must_defer(&self, packet: &[u8], now: Instant) -> bool {
        !self.engine.delay().is_zero() || self.deferred.would_overtake(packet, now)
    }

    /// Queues the packet that was decided last until its delay is over. If the queue is full, the packet is dropped and counted.
    pub(super) fn defer(&mut self, context: &BatchContext<'_>, packet: &SuperPacket<'_>, hop: NextHop) {
        let target = match hop {
            NextHop::Device => DeferredTarget::Device,
            NextHop::Peer { peer: index, fragment_to } => {
                let Some(path) = context.snapshot.peer(index) else { return };
                DeferredTarget::Peer(Arc::clone(&path.peer), index, fragment_to)
            }
        };
        let Segmentation { vnet, segments, .. } = packet.segmentation;
        if !self.deferred.insert(&mut self.buffers, context.now + self.engine.delay(), target, vnet, packet.parts()) {
            self.engine.count_queue_full(segments);
        }
    }

    /// Sends the packets that are due and returns how many. Packets for peers stay queued while an underlay socket is full.
    pub(super) fn send_deferred(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let (mut context, mut count) = (BatchContext::new(snapshot, now), 0);
        while count < PER_ITERATION {
            if self.blocked {
                self.deferred.set_aside(now);
            }
            let Some(DeferredPacket { target, vnet, mut packet, .. }) = self.deferred.pop_due(now) else { break };
            count += 1;
            let bytes = packet.bytes_mut();
            match target {
                DeferredTarget::Device => self.write_local(&mut context, &vnet, &[IoSlice::new(bytes)]),
                DeferredTarget::Peer(peer, index, mtu) => {
                    if let (Some(index), Ok(headers)) = (current_index(snapshot, &peer, index), Headers::parse(bytes)) {
                        let segmentation = Segmentation::of(bytes, &headers, vnet);
                        let mut packet = SuperPacket::contiguous(PacketOrigin::Tun, bytes, &headers, segmentation);
                        self.forward(&mut context, &mut packet, index, mtu);
                    }
                }
            }
            self.buffers.recycle(packet);
        }
        count
    }
}

/// Finds a peer whose index may have changed since the packet was deferred; `None` if the peer is gone.
fn current_index(snapshot: &Snapshot, peer: &Arc<TunnelPeer>, index: PeerIndex) -> Option<PeerIndex> {
    let is_same = |path: &crate::snapshot::PathPeer| Arc::ptr_eq(&path.peer, peer);
    if snapshot.peer(index).is_some_and(is_same) {
        return Some(index);
    }
    let position = snapshot.peers.iter().position(is_same)?;
    Some(PeerIndex(position as _))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::MAX_PACKET;
    use super::super::testing::{datagram, worker, written};
    use super::*;
    use crate::peers::TunnelPeerKind;

    fn insert(deferred: &mut DeferredQueue, due_at: Instant, bytes: &[u8]) -> bool {
        deferred.insert(
            &mut BufferPool::default(),
            due_at,
            DeferredTarget::Device,
            VnetHeader::default(),
            std::iter::once(bytes),
        )
    }

    #[test]
    fn packets_leave_in_time_and_in_order() {
        let (mut deferred, now) = (DeferredQueue::default(), Instant::now());
        let ms = Duration::from_millis;
        for (due_at, byte) in [(20, 1), (10, 2), (10, 3), (30, 4)] {
            assert!(insert(&mut deferred, now + ms(due_at), &[byte]));
        }
        assert_eq!(deferred.next_due(), Some(now + ms(10)));
        assert!(deferred.pop_due(now + ms(9)).is_none());
        let order: Vec<u8> =
            std::iter::from_fn(|| deferred.pop_due(now + ms(20)).map(|entry| entry.packet.bytes()[0])).collect();
        assert_eq!(order, [2, 3, 1]);
        assert_eq!(deferred.next_due(), Some(now + ms(30)));
    }

    #[test]
    fn only_packets_between_the_same_addresses_wait_for_each_other() {
        let (mut deferred, now) = (DeferredQueue::default(), Instant::now());
        let (packet, due_at) = (datagram(0), now + Duration::from_millis(10));
        let mut other = packet.clone();
        other[15] += 1;
        assert!(insert(&mut deferred, due_at, &packet));
        assert!(!deferred.would_overtake(&packet, now), "a limit that lets it go first was lifted");
        assert!(deferred.would_overtake(&packet, due_at) && !deferred.would_overtake(&other, due_at));
        assert!(deferred.pop_due(due_at).is_some() && !deferred.would_overtake(&packet, due_at));
    }

    #[test]
    fn packet_that_need_not_wait_stays_behind_those_that_did() {
        let now = Instant::now();
        let (mut worker, device, _handle) = worker(now);
        // One more than leave in an iteration.
        let last = PER_ITERATION as u8 + 1;
        assert!((0..last).all(|number| insert(&mut worker.deferred, now, &datagram(number))));
        device.send(&datagram(last)).expect("room");
        worker.run_once(now);
        worker.run_once(now);
        let order: Vec<u8> = (0..=last).map(|_| written(&device)).collect();
        assert!(order.is_sorted(), "{order:?}");
    }

    #[test]
    fn packets_for_the_device_leave_while_an_underlay_socket_is_full() {
        let now = Instant::now();
        let (mut worker, device, _handle) = worker(now);
        let peer =
            Arc::new(TunnelPeer::new(PeerIndex(0), TunnelPeerKind::ForeignWireguard([1; 32]), "h2".to_owned(), 1));
        for (number, target) in [(0, DeferredTarget::Peer(peer, PeerIndex(0), None)), (1, DeferredTarget::Device)] {
            let packet = datagram(number);
            let parts = std::iter::once(&packet[..]);
            assert!(worker.deferred.insert(&mut BufferPool::default(), now, target, VnetHeader::default(), parts));
        }
        worker.blocked = true;
        worker.run_once(now);
        assert_eq!(written(&device), 1);
        assert!(!worker.blocked && worker.deferred.is_due(now), "the other one can leave now");
    }

    #[test]
    fn room_is_bounded_and_free_again_afterwards() {
        let (mut deferred, now) = (DeferredQueue::default(), Instant::now());
        let packet = vec![7; MAX_PACKET];
        let kept = (0..1000).filter(|_| insert(&mut deferred, now, &packet)).count();
        assert_eq!(Some(kept), BufferPool::capacity_for(MAX_PACKET).map(|capacity| (32 << 20) / capacity));
        while deferred.pop_due(now).is_some() {}
        assert_eq!(deferred.used_bytes, 0);
        assert!(insert(&mut deferred, now, &packet));
        assert!(!insert(&mut deferred, now, &vec![0; MAX_PACKET + 2]), "larger than any packet");
    }
}
