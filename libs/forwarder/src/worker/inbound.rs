//! From the peers to the TUN: receive, open or strip, join, decide once per super-packet, write.

mod sealed;

use std::net::IpAddr;
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use overlay_dataplane::{EvenShares, QueueDelay, QueueKey, Verdict};
use overlay_wire::checksum;
use overlay_wire::gre::{GreHeader, ReceiveSequence};
use overlay_wire::ipip::{self, OuterHeader};
use overlay_wire::offload::coalesce::{ChecksumTrust, CoalesceMode, Coalescer, is_damaged, joined_by_kernel};
use overlay_wire::packet::{Headers, Transport};
use overlay_wire::{Encapsulation, PeerIndex, ecn};

use super::context::BatchContext;
use super::packet::SuperPacket;
use super::transmit::Transmitter;
use super::{RawSocket, ReceiveSockets, Worker};
use crate::counters::PathDrop;
use crate::peers::{TunnelPeer, TunnelPeerKind};
use crate::shared::SharedRef;
use crate::snapshot::{GreOptions, Snapshot};
use crate::underlay::{RawProtocol, ReceiveBatch, SegmentSizes, SocketMessage, UdpMessage, UnderlayFamily};
use crate::{pages, probe};
use sealed::{PacketLocation, Unsealer};

/// Messages received with one call from the UDP socket; each may hold 64 datagrams.
const UDP_MESSAGES: usize = 16;
/// Messages received with one call from a raw socket.
const RAW_MESSAGES: usize = 64;
/// Packets of streams that fill queues are at least this long; acknowledgements and most replies are shorter.
const BULK: usize = 512;
/// Largest UDP message.
const UDP_BUFFER: usize = 65_535;
/// Room for the inner packets of one batch.
const ARENA: usize = (RAW_MESSAGES + 1) * RAW_BUFFER;
/// UDP is received into the end of the arena, where AES packets are opened in place. WireGuard's library opens into the front.
const UDP_AT: usize = ARENA - UDP_MESSAGES * UDP_BUFFER;
/// Largest message of a raw socket: the kernel's receive offload joins the TCP segments inside IPIP and GRE packets.
const RAW_BUFFER: usize = 65_535;

/// Which receiving sockets may be readable, in the order of [`InboundReceiver::descriptors`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReadySockets(u32);

impl ReadySockets {
    pub(super) const ALL: Self = Self(u32::MAX);
    pub(super) const NONE: Self = Self(0);

    /// Marks a socket as possibly readable.
    pub(super) fn set(&mut self, at: usize) {
        self.0 |= 1 << at;
    }

    #[inline]
    fn has(self, at: usize) -> bool {
        self.0 >> at & 1 == 1
    }

    /// Notes that a socket was empty.
    #[inline]
    fn clear(&mut self, at: usize) {
        self.0 &= !(1 << at);
    }
}

/// How an inner packet came, and so who has verified its checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ArrivalKind {
    /// Sealed by a member, which has verified it (`Worker::check_offload`).
    Member,
    /// In WireGuard from a foreign peer; nobody has verified it.
    Foreign,
    /// On a raw socket. The kernel has verified it only if it joined several packets.
    Raw(CoalesceReport),
}

impl ArrivalKind {
    #[inline]
    fn sealed_by(peer: &TunnelPeer) -> Self {
        if matches!(peer.kind, TunnelPeerKind::Member(_)) { Self::Member } else { Self::Foreign }
    }
}

/// The kernel's report on whether it joined a raw socket's packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CoalesceReport {
    /// It was joined from segments with this many bytes of payload.
    From(usize),
    /// Nothing: either it was not joined, or it is TCP, whose checksum field shows that.
    NoNote,
    /// Nothing, and no note was lost lately.
    Never,
    /// It cannot be asked.
    Unknown,
}

/// The kind of packet that a raw socket receives.
#[derive(Clone, Copy, Debug)]
struct RawSocketKind {
    family: UnderlayFamily,
    protocol: RawProtocol,
}

/// The receiving half of a worker.
pub(super) struct InboundReceiver {
    /// Only these are read: a call that finds nothing costs as much as one that finds a packet.
    pub(super) ready: ReadySockets,
    shared: SharedRef,
    udp: Vec<Arc<OwnedFd>>,
    raw: Vec<(RawSocket, Option<SegmentSizes>)>,
    udp_batch: ReceiveBatch,
    raw_batch: ReceiveBatch,
    mtu: usize,
    arena: Box<[u8]>,
    used: usize,
    coalescer: Coalescer,
    /// How long datagrams wait in the kernel for this worker.
    delay: QueueDelay,
    /// Datagrams wait too long, so the next large packet from a source that uses its full share gets a congestion mark.
    must_mark: bool,
    /// More arrives than this worker can carry, judging by the last message of the batch.
    is_overloaded: bool,
    shares: EvenShares,
}

impl InboundReceiver {
    pub(super) fn new(shared: SharedRef, sockets: ReceiveSockets, mtu: usize) -> Self {
        Self {
            ready: ReadySockets::ALL,
            shared,
            udp: sockets.udp,
            raw: sockets.raw.into_iter().map(|raw| (raw.clone(), raw.notes.map(SegmentSizes::new))).collect(),
            udp_batch: ReceiveBatch::without_buffers(UDP_MESSAGES, UDP_BUFFER),
            raw_batch: ReceiveBatch::new(RAW_MESSAGES, RAW_BUFFER),
            mtu,
            arena: vec![0; ARENA].into_boxed_slice(),
            used: 0,
            coalescer: Coalescer::new(),
            delay: QueueDelay::default(),
            must_mark: false,
            is_overloaded: false,
            shares: EvenShares::default(),
        }
    }

    pub(super) fn descriptors(&self) -> impl Iterator<Item = RawFd> + '_ {
        let raw = self.raw.iter().map(|(raw, _)| raw.fd.as_raw_fd());
        self.udp.iter().map(|fd| fd.as_raw_fd()).chain(raw)
    }

    /// Returns the memory of the buffers to the kernel. They hold nothing between two iterations.
    pub(super) fn release_buffers(&mut self) {
        pages::release(&mut self.arena);
        self.raw_batch.release_buffers();
    }

    fn clear(&mut self) {
        self.used = 0;
        (self.must_mark, self.is_overloaded) = (false, false);
        self.coalescer.clear();
    }

    fn note_wait(&mut self, waited: Duration, now: Instant) {
        self.must_mark |= self.delay.should_mark(waited, now);
        self.is_overloaded = self.delay.is_overloaded(waited, now);
    }

    /// Takes every datagram of a UDP message.
    fn take_udp(
        &mut self,
        unsealer: &mut Unsealer<'_>,
        message: &UdpMessage,
        joining: CoalesceMode,
        out: &mut Transmitter,
    ) {
        if message.truncated {
            self.shared.counters.add(PathDrop::Truncated, 1);
            return;
        }
        self.note_wait(message.waited, unsealer.context.now);
        for start in message.bytes.clone().step_by(message.segment) {
            let (front, received) = self.arena.split_at_mut(UDP_AT);
            let datagram = &mut received[start..message.bytes.end.min(start + message.segment)];
            let (peer, at, len) = match unsealer.take(datagram, message, &mut front[self.used..], out) {
                Some((peer, PacketLocation::InBuffer(len))) => {
                    self.used += len;
                    (peer, self.used - len, len)
                }
                Some((peer, PacketLocation::InPlace(place))) => (peer, UDP_AT + start + place.start, place.len()),
                None => continue,
            };
            let (_, len) = self.take_inner(at, len, peer.index, message.tos, joining, ArrivalKind::sealed_by(peer));
            unsealer.count_bytes(len);
        }
    }

    /// Parses an inner packet that lies in the arena at `start` and adds it to the batch. Returns how many packets it was before
    /// the kernel joined them, and its length without padding.
    fn take_inner(
        &mut self,
        start: usize,
        len: usize,
        peer: PeerIndex,
        mut outer_tos: u8,
        joining: CoalesceMode,
        arrival: ArrivalKind,
    ) -> (u32, usize) {
        let packet = &mut self.arena[start..start + len];
        let Ok(mut headers) = Headers::parse(packet) else {
            self.shared.counters.add(PathDrop::Inner, 1);
            return (1, len);
        };
        // This host's own queue marks as any hop on the way would.
        if self.must_mark && len >= BULK && !self.shares.is_modest(QueueKey::of(&headers)) {
            self.must_mark = false;
            outer_tos |= ecn::CE;
        }
        // Only the ECN bits of the outer header count, and only when set (RFC 6040, section 4.2).
        if outer_tos & 3 != 0 && ecn::decapsulate_packet(outer_tos, packet, &mut headers).is_err() {
            self.shared.counters.add(PathDrop::Congestion, 1);
            return (1, len);
        }
        let len = usize::from(headers.total_len);
        if let ArrivalKind::Raw(joined) = arrival
            && let Some(packets) = self.take_joined(start, &headers, peer, joined)
        {
            return (packets, len);
        }
        let trust =
            if arrival == ArrivalKind::Member { ChecksumTrust::Authenticated } else { ChecksumTrust::Unverified };
        self.coalescer.push(&self.arena, start, &headers, peer.0, joining, trust);
        (1, len)
    }

    /// Adds a packet that the kernel joined to the batch as a super-packet, and returns how many it was. `None`: it is an ordinary
    /// packet, or has just been made one.
    #[inline]
    fn take_joined(&mut self, start: usize, headers: &Headers, peer: PeerIndex, joined: CoalesceReport) -> Option<u32> {
        let packet = &mut self.arena[start..start + usize::from(headers.total_len)];
        let is_oversized = packet.len() > self.mtu;
        let segment = match (headers.transport, joined) {
            (Transport::Tcp(_), CoalesceReport::NoNote | CoalesceReport::Never | CoalesceReport::Unknown)
                if !joined_by_kernel(packet, headers) =>
            {
                return None;
            }
            // TCP can be segmented at any boundary.
            (Transport::Tcp(_), _) => self.mtu.saturating_sub(headers.payload_offset()),
            (Transport::Udp(_), CoalesceReport::From(segment)) => segment,
            // The sender's fast path left the checksum to a network card, and a virtual underlay has none.
            (Transport::Udp(_), CoalesceReport::Never) if !is_oversized && joined_by_kernel(packet, headers) => {
                usize::MAX
            }
            (Transport::Udp(_), _)
                if (is_oversized || joined_by_kernel(packet, headers)) && is_damaged(packet, headers) =>
            {
                // If forwarded, it would be answered with "too big", and its sender would shrink datagrams that already
                // fit.
                self.shared.counters.add(PathDrop::UdpJoined, 1);
                if joined == CoalesceReport::Unknown {
                    self.shared.offload_faults.inseparable.note(self.shared.millis(Instant::now()));
                }
                return Some(1);
            }
            _ => return None,
        };
        if headers.payload_len() > segment {
            return Some(self.coalescer.push_joined(start, headers, peer.0, segment));
        }
        // Short segments that fit one packet; the sum over the whole is right by chance or has to be written.
        checksum::fill_transport(packet, headers);
        None
    }

    /// Takes one message of a raw socket.
    fn take_raw(
        &mut self,
        context: &mut BatchContext<'_>,
        message: &SocketMessage<&[u8]>,
        joined: CoalesceReport,
        kind: RawSocketKind,
        joining: CoalesceMode,
    ) {
        if message.truncated {
            self.shared.counters.add(PathDrop::Truncated, 1);
            return;
        }
        let (snapshot, now, RawSocketKind { family, protocol }) = (context.snapshot, context.now, kind);
        self.note_wait(message.waited, now);
        // The sender must be a validated peer before anything is parsed. An IPv6 raw socket delivers only the payload.
        let source: IpAddr = message.from.ip();
        let kind = if protocol == RawProtocol::Gre { Encapsulation::Gre } else { Encapsulation::Ipip };
        let Some(index) = snapshot.by_source.get(&(source, kind)).copied() else {
            self.shared.counters.add(PathDrop::UnknownSource, 1);
            return;
        };
        let (payload, tos) = match family {
            UnderlayFamily::V4 => match OuterHeader::parse_ipv4(message.bytes) {
                Ok((outer, payload)) => (payload, outer.tos),
                Err(_) => {
                    self.shared.counters.add(PathDrop::Inner, 1);
                    return;
                }
            },
            UnderlayFamily::V6 => (message.bytes, message.tos),
        };
        let Some(locked) = context.lock_peer(index, &self.shared.lock_waits) else { return };
        if locked.path.accepts_plain != Some(kind) {
            self.shared.counters.add(PathDrop::WrongEncapsulation, 1);
            return;
        }
        let inner = match protocol {
            RawProtocol::Gre => match strip_gre(payload, joined, &locked.path.gre, &mut locked.state.gre_received) {
                Ok(inner) => inner,
                Err(reason) => {
                    self.shared.counters.add(reason, 1);
                    return;
                }
            },
            RawProtocol::Ipv4 | RawProtocol::Ipv6 => {
                if ipip::check_inner(protocol.number(), payload).is_err() {
                    self.shared.counters.add(PathDrop::Inner, 1);
                    return;
                }
                payload
            }
        };
        let start = self.used;
        let Some(space) = self.arena.get_mut(start..start + inner.len()) else {
            self.shared.counters.add(PathDrop::Truncated, 1);
            return;
        };
        space.copy_from_slice(inner);
        let (packets, len) = self.take_inner(start, inner.len(), index, tos, joining, ArrivalKind::Raw(joined));
        self.used += len;
        let (counters, now_ms) = (&locked.path.peer.counters, self.shared.millis(now));
        counters.received(packets.into(), len as u64, now_ms);
        counters.last_plain_ms.store(now_ms.max(1), Ordering::Relaxed);
    }
}

/// Checks and removes a GRE header.
fn strip_gre<'a>(
    packet: &'a [u8],
    joined: CoalesceReport,
    options: &GreOptions,
    received: &mut ReceiveSequence,
) -> Result<&'a [u8], PathDrop> {
    let parsed =
        if let CoalesceReport::From(_) = joined { GreHeader::parse_joined(packet) } else { GreHeader::parse(packet) };
    let (header, inner) = parsed.map_err(|_| PathDrop::GreHeader)?;
    let key_fits = header.key == options.key || (options.previous_key.is_some() && header.key == options.previous_key);
    if !key_fits {
        return Err(PathDrop::GreKey);
    }
    if header.checksum != options.checksum || header.check_payload(inner).is_err() {
        return Err(PathDrop::GreHeader);
    }
    // As Linux receives: a missing or older number is refused, a surplus one ignored.
    if options.sequence {
        let sequence = header.sequence.ok_or(PathDrop::GreHeader)?;
        if !received.accept(sequence) {
            return Err(PathDrop::GreHeader);
        }
    }
    Ok(inner)
}

impl Worker {
    /// Receives and delivers at most one batch per socket. Returns the number of messages.
    pub(super) fn receive(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let joining = self.joining;
        let mut total = 0;
        for i in 0..self.inbound.udp.len() {
            if !self.inbound.ready.has(i) {
                continue;
            }
            let fd = self.inbound.udp[i].as_raw_fd();
            self.progress.begin_batch();
            let InboundReceiver { udp_batch, arena, .. } = &mut self.inbound;
            let (count, is_empty) = udp_batch.receive_into(fd, &mut arena[UDP_AT..]).unwrap_or((0, true));
            let mut unsealer = Unsealer::new(&self.shared, &self.progress, BatchContext::new(snapshot, now));
            for i in 0..count {
                let Some(message) = self.inbound.udp_batch.locate(i) else { continue };
                self.progress.begin_message(message.arrived);
                self.inbound.take_udp(&mut unsealer, &message, joining, &mut self.transmitter);
            }
            drop(unsealer);
            self.progress.end_batch();

            if count > 0 {
                self.deliver_batch(snapshot, now);
                total += count;
            }
            if is_empty {
                self.inbound.ready.clear(i);
            }
        }
        for i in 0..self.inbound.raw.len() {
            let socket_index = self.inbound.udp.len() + i;
            if !self.inbound.ready.has(socket_index) {
                continue;
            }
            let (raw, _) = &self.inbound.raw[i];
            let (fd, kind) = (raw.fd.as_raw_fd(), RawSocketKind { family: raw.family, protocol: raw.protocol });
            let mut batch = std::mem::replace(&mut self.inbound.raw_batch, ReceiveBatch::new(0, 0));
            let (count, is_empty) = batch.receive(fd).unwrap_or((0, true));
            if count > 0 {
                let mut context = BatchContext::new(snapshot, now);
                self.inbound.raw[i].1.iter_mut().for_each(SegmentSizes::expect_more);
                for message in (0..count).filter_map(|i| batch.message(i)) {
                    let sizes = self.inbound.raw[i].1.as_mut();
                    let joined = sizes.map_or(CoalesceReport::Unknown, |sizes| match sizes.find(&message) {
                        Some(segment) => CoalesceReport::From(segment),
                        None if sizes.may_have_lost_note(&message) => CoalesceReport::NoNote,
                        None => CoalesceReport::Never,
                    });
                    self.inbound.take_raw(&mut context, &message, joined, kind, joining);
                }
                context.unlock_peer();
                self.deliver_batch(snapshot, now);
                total += count;
            }
            if is_empty {
                self.inbound.ready.clear(socket_index);
            }
            self.inbound.raw_batch = batch;
        }
        total
    }

    /// Delivers a packet that the predecessor has opened.
    pub(super) fn receive_opened(&mut self, peer: PeerIndex, tos: u8, packet: &[u8]) {
        let (snapshot, now) = (self.shared.snapshot.load(), Instant::now());
        let (Some(path), Some(space)) = (snapshot.peer(peer), self.inbound.arena.get_mut(..packet.len())) else {
            return;
        };
        space.copy_from_slice(packet);
        path.peer.counters.received(1, packet.len() as u64, self.shared.millis(now));
        self.refresh_services(now);
        self.inbound.take_inner(0, packet.len(), peer, tos, CoalesceMode::Off, ArrivalKind::sealed_by(&path.peer));
        self.deliver_batch(&snapshot, now);
        self.blocked = self.transmitter.flush();
    }

    /// Decides and writes the packets and super-packets of a batch.
    fn deliver_batch(&mut self, snapshot: &Snapshot, now: Instant) {
        let mut arena = std::mem::take(&mut self.inbound.arena);
        let coalescer = std::mem::take(&mut self.inbound.coalescer);
        let mut context = BatchContext::new(snapshot, now);
        for entry in coalescer.entries() {
            let mut packet = SuperPacket::joined(entry, &mut arena);
            let peer = PeerIndex(entry.tag);
            if snapshot.tables.spoke(entry.headers.src) == Some(peer) {
                if !self.ends_on_arrival(&context, peer, &packet) {
                    self.receive_from_spoke(&mut context, peer, &mut packet);
                }
                continue;
            }

            let verdict = self.decide(&context, &mut packet);
            if verdict == Verdict::Deliver && self.ends_on_arrival(&context, peer, &packet) {
                continue;
            }
            self.carry_out(&mut context, &mut packet, verdict);
        }
        self.inbound.arena = arena;
        self.inbound.coalescer = coalescer;
        self.inbound.clear();
    }

    /// Runs the checks that concern only packets that have just arrived, not those that waited for labels.
    #[inline]
    fn ends_on_arrival(&mut self, context: &BatchContext<'_>, peer: PeerIndex, packet: &SuperPacket<'_>) -> bool {
        if self.consume_probe(context, peer, packet) {
            return true;
        }
        let is_dropped = self.exceeds_share(packet.headers, context.now);
        if is_dropped {
            self.shared.counters.add(PathDrop::Share, packet.segmentation.segments.into());
        }
        is_dropped
    }

    /// Whether to drop a packet because the worker is overloaded and its source has used up its share. TCP is exempt: its senders
    /// get congestion signals and slow down.
    fn exceeds_share(&mut self, headers: &Headers, now: Instant) -> bool {
        let key = QueueKey::of(headers);
        let InboundReceiver { shares, is_overloaded, .. } = &mut self.inbound;
        if *is_overloaded && headers.tcp().is_none() && shares.is_used_up(key, now) {
            return true;
        }
        shares.pass(key, usize::from(headers.total_len), now);
        false
    }

    /// Consumes the packet if it answers one of our probes or pings, and returns whether it did.
    fn consume_probe(&mut self, context: &BatchContext<'_>, peer: PeerIndex, packet: &SuperPacket<'_>) -> bool {
        let (snapshot, now, headers) = (context.snapshot, context.now, packet.headers);
        let Some((id, sequence)) = probe::reply_ids(headers, packet.head()) else { return false };
        if !snapshot.tables.local.host.contains(&headers.dst) {
            return false;
        }
        if id != self.shared.probe_id {
            return self.shared.pings.answered(id, sequence, now);
        }
        let Some(path) = snapshot.peer(peer) else { return false };
        let mut probes = path.peer.probes.lock();
        if probe::is_of_path(headers) {
            probes.path.handle_answer(sequence);
        } else {
            probes.answer(sequence, now);
        }
        true
    }
}

#[cfg(test)]
mod tests;
