//! The backlog: packets read ahead of sending, while the device has more than the worker can carry.
//!
//! All containers share the device's queue, so one that fills it causes delay and loss for the others. As soon as an iteration leaves
//! packets in that queue, the worker reads faster than it sends and serves containers and flows in turn ([`FairQueue`]). When the
//! backlog is full, the source with the most queued loses packets. A worker that keeps up sends each packet as it reads it.

use std::time::{Duration, Instant};

use overlay_dataplane::{FairQueue, QueueKey};
use overlay_wire::offload::{GsoKind, MAX_SUPER_PACKET_SEGMENTS, VnetHeader};
use overlay_wire::packet::Headers;

use super::buffers::{BufferPool, PooledPacket};
use super::context::BatchContext;
use super::outbound::DeviceRead;
use super::{BATCH_BYTES, BATCH_PACKETS, Worker};
use crate::counters::PathDrop;
use crate::device::SourceCredits;
use crate::snapshot::Snapshot;

/// Memory for the backlog, in bytes: more than the largest window of a TCP connection that nobody tuned (6 MiB), so that
/// one stream alone loses nothing.
const MAX_BYTES: usize = 8 << 20;
/// Packets read ahead in one iteration: as many as the device's queue holds, so that it has room for the next sender.
const AHEAD_READS: usize = 1000;

/// A segment counts as at least this many bytes, because each becomes a datagram.
const MIN_SEGMENT_WEIGHT: usize = 1024;

/// A source that lost more bytes than this is throttled at the device's entry. A TCP stream that finds the end of the queue loses less.
const THROTTLE_AFTER_BYTES: u64 = MAX_BYTES as u64;
/// The credit that a throttled source gets at a time, and the backlog below which it gets more: a few milliseconds' worth.
const GRANT: u32 = 1 << 20;
const REGRANT_BELOW_BYTES: u64 = 1 << 19;
/// A source that loses nothing, or does not use what it was granted, is free again after this long.
const THROTTLE_TIMEOUT: Duration = Duration::from_millis(200);

#[derive(Debug)]
struct QueuedPacket {
    key: QueueKey,
    packet: PooledPacket,
    vnet: VnetHeader,
}

/// Packets that were read and are not yet decided.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    queue: FairQueue<QueuedPacket>,
    /// Memory in use, in bytes.
    used: usize,
    /// The last iteration left packets in the device.
    is_behind: bool,
    /// Sources that lost packets, few at a time.
    heavy_sources: Vec<HeavySource>,
}

/// A source that lost packets because it had the most queued.
#[derive(Debug)]
struct HeavySource {
    source: u8,
    lost: u64,
    /// When it lost the last packet, or got the last grant.
    at: Instant,
}

impl Backlog {
    /// Whether any source is throttled or has lost packets recently.
    pub(super) fn has_heavy_sources(&self) -> bool {
        !self.heavy_sources.is_empty()
    }

    /// Whether everything that was read is sent.
    pub(super) fn is_empty(&self) -> bool {
        self.used == 0
    }

    fn push(&mut self, buffers: &mut BufferPool, read: &mut Box<[u8]>, len: usize, vnet: VnetHeader) {
        // A packet that cannot be parsed is dropped when it leaves the queue, and counted there.
        let key = Headers::parse(&read[..len]).map_or_else(|_| QueueKey::default(), |headers| QueueKey::of(&headers));
        let packet = buffers.take_from(read, len);
        self.used += packet.capacity();
        self.queue.push(key, weight(len, &vnet), QueuedPacket { key, packet, vnet });
    }

    fn pop(&mut self) -> Option<QueuedPacket> {
        let queued = self.queue.pop()?;
        self.used -= queued.packet.capacity();
        Some(queued)
    }

    /// Drops packets until the backlog fits its memory. Returns how many.
    fn evict_excess(&mut self, buffers: &mut BufferPool, now: Instant) -> u64 {
        let mut dropped = 0;
        while self.used > MAX_BYTES
            && let Some(QueuedPacket { key, packet, vnet }) = self.queue.drop_longest()
        {
            self.used -= packet.capacity();
            dropped += count_of(packet.bytes().len(), &vnet);
            let source = key.source();
            let at = self.heavy_sources.iter().position(|heavy| heavy.source == source).unwrap_or_else(|| {
                self.heavy_sources.push(HeavySource { source, lost: 0, at: now });
                self.heavy_sources.len() - 1
            });
            self.heavy_sources[at].lost += packet.capacity() as u64;
            self.heavy_sources[at].at = now;
            buffers.recycle(packet);
        }
        dropped
    }

    /// Throttles sources that lost a lot to the rate at which their packets are sent, and forgets those that have calmed down.
    fn throttle_heavy_sources(&mut self, credits: Option<&SourceCredits>, now: Instant) {
        let queue = &self.queue;
        self.heavy_sources.retain_mut(|heavy| {
            let has_expired = now.saturating_duration_since(heavy.at) >= THROTTLE_TIMEOUT;
            if let Some(credits) = credits.filter(|_| heavy.lost > THROTTLE_AFTER_BYTES) {
                let (left, waits) = (credits.left(heavy.source), queue.waiting(heavy.source));
                if has_expired && waits == 0 {
                    credits.free(heavy.source);
                } else if waits <= REGRANT_BELOW_BYTES && left.is_none_or(|left| left < GRANT / 2) {
                    credits.grant(heavy.source, GRANT);
                    heavy.at = now;
                } else if left.is_none() {
                    credits.grant(heavy.source, 0);
                }
            }
            !has_expired || queue.waiting(heavy.source) > 0
        });
    }
}

/// Packets that the device would cut a super-packet into.
fn count_of(len: usize, vnet: &VnetHeader) -> u64 {
    let size = if vnet.gso == GsoKind::None { len } else { usize::from(vnet.gso_size) };
    len.div_ceil(size.max(1)) as u64
}

/// A packet's weight in the fair queue, in bytes. A super-packet of too many segments is dropped whole, which costs little.
fn weight(len: usize, vnet: &VnetHeader) -> usize {
    if vnet.gso == GsoKind::None {
        return len;
    }
    let segments = count_of(len, vnet) as usize;
    if segments > MAX_SUPER_PACKET_SEGMENTS { len } else { len.max(segments * MIN_SEGMENT_WEIGHT) }
}

impl Worker {
    /// Reads from the device and sends one iteration's share. Returns how many packets and super-packets were read or sent.
    pub(super) fn serve_device(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let is_direct = !self.blocked && !self.backlog.is_behind && self.backlog.is_empty();
        let read = match self.is_device_drained {
            true => 0,
            false if is_direct => self.read_device(snapshot, now),
            false => self.read_ahead(now),
        };
        self.loop_counters.read += read as u64;
        self.backlog.is_behind = read > 0 && !self.is_device_drained;
        let sent = if is_direct || self.blocked { 0 } else { self.send_backlog(snapshot, now) };
        if !self.backlog.heavy_sources.is_empty() {
            self.backlog.throttle_heavy_sources(self.device.credits.as_deref(), now);
        }
        read + sent
    }

    fn read_ahead(&mut self, now: Instant) -> usize {
        let mut buffer = std::mem::take(&mut self.read_buffer);
        let (mut count, mut dropped) = (0, 0);
        while count < AHEAD_READS {
            match self.read_one(&mut buffer) {
                DeviceRead::Packet { vnet, len } => {
                    self.backlog.push(&mut self.buffers, &mut buffer, len, vnet);
                    dropped += self.backlog.evict_excess(&mut self.buffers, now);
                }
                DeviceRead::Unusable => {}
                DeviceRead::Nothing => break,
            }
            count += 1;
        }
        self.read_buffer = buffer;
        if dropped > 0 {
            self.shared.counters.add(PathDrop::Share, dropped);
        }
        count
    }

    fn send_backlog(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let mut context = BatchContext::new(snapshot, now);
        let (mut count, mut bytes) = (0, 0);
        while count < BATCH_PACKETS
            && bytes < BATCH_BYTES
            && let Some(QueuedPacket { mut packet, vnet, .. }) = self.backlog.pop()
        {
            (count, bytes) = (count + 1, bytes + packet.bytes().len());
            self.outbound(&mut context, packet.bytes_mut(), vnet);
            self.buffers.recycle(packet);
        }
        count
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_segments_count_each() {
        let vnet = |gso_size| VnetHeader { gso: GsoKind::TcpV4, gso_size, ..VnetHeader::default() };
        assert_eq!(weight(64, &VnetHeader::default()), 64);
        assert_eq!(weight(60_000, &vnet(1400)), 60_000);
        assert_eq!(weight(60_000, &vnet(40)), 1500 * MIN_SEGMENT_WEIGHT);
        assert_eq!(weight(60_000, &vnet(1)), 60_000, "dropped whole");
    }
}
