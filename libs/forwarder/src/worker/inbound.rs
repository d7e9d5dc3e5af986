//! The inbound path, from the peers to the TUN: receive, decapsulate, join, decide and write.
//!
//! Each socket's batch is handled in two passes. The first puts the inner packets into the *arena*, one large buffer, and the
//! coalescer notes which of them form super-packets. The second decides each super-packet once and carries out the verdict.
//!
//! # Invariants
//!
//! - An inner packet is parsed only once its peer is known: by its session, or for GRE and IPIP by a validated source address.
//! - The coalescer holds offsets into the arena, and both are emptied after every batch.
//! - The first pass may keep a peer locked, and releases it before the second begins.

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
const MIN_BULK_BYTES: usize = 512;
/// Largest UDP message.
const UDP_BUFFER_BYTES: usize = 65_535;
/// Room for the inner packets of one batch.
const ARENA_BYTES: usize = (RAW_MESSAGES + 1) * RAW_BUFFER_BYTES;
/// UDP is received into the end of the arena, where AES packets are opened in place. WireGuard's library opens into the front.
const UDP_OFFSET: usize = ARENA_BYTES - UDP_MESSAGES * UDP_BUFFER_BYTES;
/// Largest message of a raw socket: the kernel's receive offload joins the TCP segments inside IPIP and GRE packets.
const RAW_BUFFER_BYTES: usize = 65_535;

/// The receiving sockets that may be readable, one bit each, in the order of [`InboundReceiver::descriptors`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ReadySockets(u32);

impl ReadySockets {
    pub(super) const ALL: Self = Self(u32::MAX);
    pub(super) const NONE: Self = Self(0);

    /// Marks a socket as possibly readable.
    pub(super) fn set(&mut self, index: usize) {
        self.0 |= 1 << index;
    }

    #[inline]
    fn has(self, index: usize) -> bool {
        self.0 >> index & 1 == 1
    }

    /// Notes that a socket was empty.
    #[inline]
    fn clear(&mut self, index: usize) {
        self.0 &= !(1 << index);
    }
}

/// The way by which an inner packet arrived, which says whether its checksum has been verified.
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
    Joined(usize),
    /// There is no note, and none was lost lately. The packet was not joined, or it is TCP whose checksum field shows that it was.
    NotNoted,
    /// There is no note, but notes were lost at about that time.
    NoteMayBeLost,
    /// The socket has no notes at all.
    Unknown,
}

impl CoalesceReport {
    /// Looks for the kernel's note about a message.
    #[inline]
    fn of(message: &SocketMessage<&[u8]>, segment_sizes: Option<&mut SegmentSizes>) -> Self {
        let Some(sizes) = segment_sizes else { return Self::Unknown };
        match sizes.find(message) {
            Some(segment_bytes) => Self::Joined(segment_bytes),
            None if sizes.may_have_lost_note(message) => Self::NoteMayBeLost,
            None => Self::NotNoted,
        }
    }
}

/// The kind of packet that a raw socket receives.
#[derive(Clone, Copy, Debug)]
struct RawSocketKind {
    family: UnderlayFamily,
    protocol: RawProtocol,
}

/// A raw socket, and the reader of the kernel's notes about its packets.
struct RawReceiver {
    socket: RawSocket,
    segment_sizes: Option<SegmentSizes>,
}

impl RawReceiver {
    fn new(socket: RawSocket) -> Self {
        let segment_sizes = socket.notes.clone().map(SegmentSizes::new);
        Self { socket, segment_sizes }
    }
}

/// The amount that an inner packet adds to its peer's counters.
#[derive(Clone, Copy, Debug)]
struct InnerSize {
    /// The number of packets before the kernel joined them.
    packets: u32,
    /// The length, without padding unless the packet was dropped.
    len: usize,
}

/// The receiving half of a worker.
pub(super) struct InboundReceiver {
    /// Only these are read: a call that finds nothing costs as much as one that finds a packet.
    pub(super) ready: ReadySockets,
    shared: SharedRef,
    udp: Vec<Arc<OwnedFd>>,
    raw: Vec<RawReceiver>,
    udp_batch: ReceiveBatch,
    raw_batch: ReceiveBatch,
    /// The MTU of the device.
    mtu: usize,

    arena: Box<[u8]>,
    /// Bytes at the front of the arena that hold packets of this batch.
    used: usize,
    coalescer: Coalescer,

    /// The time that datagrams wait in the kernel for this worker.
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
            raw: sockets.raw.into_iter().map(RawReceiver::new).collect(),
            udp_batch: ReceiveBatch::without_buffers(UDP_MESSAGES, UDP_BUFFER_BYTES),
            raw_batch: ReceiveBatch::new(RAW_MESSAGES, RAW_BUFFER_BYTES),
            mtu,
            arena: vec![0; ARENA_BYTES].into_boxed_slice(),
            used: 0,
            coalescer: Coalescer::new(),
            delay: QueueDelay::default(),
            must_mark: false,
            is_overloaded: false,
            shares: EvenShares::default(),
        }
    }

    /// The UDP sockets, then the raw ones.
    pub(super) fn descriptors(&self) -> impl Iterator<Item = RawFd> + '_ {
        let raw = self.raw.iter().map(|raw| raw.socket.fd.as_raw_fd());
        self.udp.iter().map(|fd| fd.as_raw_fd()).chain(raw)
    }

    /// Returns the memory of the buffers to the kernel. They hold nothing between two iterations.
    pub(super) fn release_buffers(&mut self) {
        pages::release(&mut self.arena);
        self.raw_batch.release_buffers();
    }

    fn clear(&mut self) {
        self.used = 0;
        self.must_mark = false;
        self.is_overloaded = false;
        self.coalescer.clear();
    }

    /// Judges the load by the time that a message has waited in the kernel.
    fn note_wait(&mut self, waited: Duration, now: Instant) {
        self.must_mark |= self.delay.should_mark(waited, now);
        self.is_overloaded = self.delay.is_overloaded(waited, now);
    }

    /// Opens every datagram of a UDP message, and adds the inner packets to the batch. Relayed datagrams leave by `transmitter`.
    fn take_udp(
        &mut self,
        unsealer: &mut Unsealer<'_>,
        message: &UdpMessage,
        joining: CoalesceMode,
        transmitter: &mut Transmitter,
    ) {
        if message.truncated {
            self.shared.counters.add(PathDrop::Truncated, 1);
            return;
        }
        self.note_wait(message.waited, unsealer.context.now);

        // The kernel may have joined several datagrams of one sender. All but the last have the same length.
        for offset in message.bytes.clone().step_by(message.segment) {
            let (front, received) = self.arena.split_at_mut(UDP_OFFSET);
            let datagram = &mut received[offset..message.bytes.end.min(offset + message.segment)];
            let Some((peer, location)) = unsealer.take(datagram, message, &mut front[self.used..], transmitter) else {
                continue;
            };

            let (start, len) = match location {
                PacketLocation::InBuffer(len) => {
                    let start = self.used;
                    self.used += len;
                    (start, len)
                }
                PacketLocation::InPlace(range) => (UDP_OFFSET + offset + range.start, range.len()),
            };
            let size = self.take_inner(start, len, peer.index, message.tos, joining, ArrivalKind::sealed_by(peer));
            unsealer.count_bytes(size.len);
        }
    }

    /// Parses an inner packet that lies in the arena at `start`, and adds it to the batch or counts its drop.
    fn take_inner(
        &mut self,
        start: usize,
        len: usize,
        peer: PeerIndex,
        mut outer_tos: u8,
        joining: CoalesceMode,
        arrival: ArrivalKind,
    ) -> InnerSize {
        let packet = &mut self.arena[start..start + len];
        let Ok(mut headers) = Headers::parse(packet) else {
            self.shared.counters.add(PathDrop::Inner, 1);
            return InnerSize { packets: 1, len };
        };

        // The socket's queue signals congestion as a router's would, by a mark in the outer header.
        if self.must_mark && len >= MIN_BULK_BYTES && !self.shares.is_modest(QueueKey::of(&headers)) {
            self.must_mark = false;
            outer_tos |= ecn::CE;
        }
        // Only the ECN bits of the outer header count, and only when set (RFC 6040, section 4.2).
        if outer_tos & ecn::MASK != 0 && ecn::decapsulate_packet(outer_tos, packet, &mut headers).is_err() {
            self.shared.counters.add(PathDrop::Congestion, 1);
            return InnerSize { packets: 1, len };
        }

        let len = usize::from(headers.total_len);
        if let ArrivalKind::Raw(report) = arrival
            && let Some(packets) = self.take_joined(start, &headers, peer, report)
        {
            return InnerSize { packets, len };
        }

        let trust =
            if arrival == ArrivalKind::Member { ChecksumTrust::Authenticated } else { ChecksumTrust::Unverified };
        self.coalescer.push(&self.arena, start, &headers, peer.0, joining, trust);
        InnerSize { packets: 1, len }
    }

    /// Handles a packet from a raw socket that the kernel may have joined, and returns how many packets it counts as.
    ///
    /// It is added to the batch as a super-packet, or dropped if it cannot be cut again. `None` means that it is an ordinary packet,
    /// or has just been made one, and that the caller must add it.
    #[inline]
    fn take_joined(&mut self, start: usize, headers: &Headers, peer: PeerIndex, report: CoalesceReport) -> Option<u32> {
        let packet = &mut self.arena[start..start + usize::from(headers.total_len)];
        let is_oversized = packet.len() > self.mtu;

        let segment_bytes = match (headers.transport, report) {
            // Neither a note nor the checksum field says that it was joined.
            (Transport::Tcp(_), CoalesceReport::NotNoted | CoalesceReport::NoteMayBeLost | CoalesceReport::Unknown)
                if !joined_by_kernel(packet, headers) =>
            {
                return None;
            }
            // TCP can be segmented at any boundary.
            (Transport::Tcp(_), _) => self.mtu.saturating_sub(headers.payload_offset()),
            (Transport::Udp(_), CoalesceReport::Joined(segment_bytes)) => segment_bytes,
            // A single datagram that only looks joined: the sender's fast path left the checksum to a network card, and a
            // virtual underlay has none. It is not cut, and gets its checksum below.
            (Transport::Udp(_), CoalesceReport::NotNoted) if !is_oversized && joined_by_kernel(packet, headers) => {
                usize::MAX
            }
            // Joined datagrams whose boundaries are unknown. If forwarded, they would be answered with "too big", and their
            // sender would shrink datagrams that already fit.
            (Transport::Udp(_), _)
                if (is_oversized || joined_by_kernel(packet, headers)) && is_damaged(packet, headers) =>
            {
                self.shared.counters.add(PathDrop::UdpJoined, 1);
                if report == CoalesceReport::Unknown {
                    self.shared.offload_faults.inseparable.note(self.shared.millis(Instant::now()));
                }
                return Some(1);
            }
            _ => return None,
        };
        if headers.payload_len() > segment_bytes {
            return Some(self.coalescer.push_joined(start, headers, peer.0, segment_bytes));
        }

        // The payload fits one segment, so this goes on as an ordinary packet, which needs a complete checksum.
        checksum::fill_transport(packet, headers);
        None
    }

    /// Checks and strips the outer headers of a raw socket's message, and copies the inner packet into the batch.
    fn take_raw(
        &mut self,
        context: &mut BatchContext<'_>,
        message: &SocketMessage<&[u8]>,
        report: CoalesceReport,
        kind: RawSocketKind,
        joining: CoalesceMode,
    ) {
        if message.truncated {
            self.shared.counters.add(PathDrop::Truncated, 1);
            return;
        }
        let now = context.now;
        let RawSocketKind { family, protocol } = kind;
        self.note_wait(message.waited, now);

        // The sender must be a validated peer before anything is parsed.
        let source: IpAddr = message.from.ip();
        let encapsulation = if protocol == RawProtocol::Gre { Encapsulation::Gre } else { Encapsulation::Ipip };
        let Some(peer) = context.snapshot.by_source.get(&(source, encapsulation)).copied() else {
            self.shared.counters.add(PathDrop::UnknownSource, 1);
            return;
        };

        // An IPv4 raw socket delivers the outer header too, and an IPv6 one only the payload.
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

        let Some(locked) = context.lock_peer(peer, &self.shared.lock_waits) else { return };
        if locked.path.accepts_plain != Some(encapsulation) {
            self.shared.counters.add(PathDrop::WrongEncapsulation, 1);
            return;
        }

        let inner = match protocol {
            RawProtocol::Gre => match strip_gre(payload, report, &locked.path.gre, &mut locked.state.gre_received) {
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
        let size = self.take_inner(start, inner.len(), peer, tos, joining, ArrivalKind::Raw(report));
        self.used += size.len;

        let counters = &locked.path.peer.counters;
        let now_ms = self.shared.millis(now);
        counters.received(size.packets.into(), size.len as u64, now_ms);
        counters.last_plain_ms.store(now_ms.max(1), Ordering::Relaxed);
    }
}

/// Checks and removes a GRE header.
fn strip_gre<'a>(
    packet: &'a [u8],
    report: CoalesceReport,
    options: &GreOptions,
    received: &mut ReceiveSequence,
) -> Result<&'a [u8], PathDrop> {
    let parsed = match report {
        CoalesceReport::Joined(_) => GreHeader::parse_joined(packet),
        _ => GreHeader::parse(packet),
    };
    let (header, inner) = parsed.map_err(|_| PathDrop::GreHeader)?;

    // The previous key stays valid for a few seconds after a change.
    let key_fits = header.key == options.key || (options.previous_key.is_some() && header.key == options.previous_key);
    if !key_fits {
        return Err(PathDrop::GreKey);
    }
    if header.checksum != options.checksum || header.check_payload(inner).is_err() {
        return Err(PathDrop::GreHeader);
    }

    // As in Linux, a missing or older sequence number is refused, and one that was not asked for is ignored.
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

        for udp_index in 0..self.inbound.udp.len() {
            if self.inbound.ready.has(udp_index) {
                total += self.receive_udp(udp_index, snapshot, joining, now);
            }
        }
        for raw_index in 0..self.inbound.raw.len() {
            if self.inbound.ready.has(self.inbound.udp.len() + raw_index) {
                total += self.receive_raw(raw_index, snapshot, joining, now);
            }
        }
        total
    }

    /// Receives and delivers one batch from a UDP socket. Returns the number of messages.
    #[inline]
    fn receive_udp(&mut self, udp_index: usize, snapshot: &Snapshot, joining: CoalesceMode, now: Instant) -> usize {
        let fd = self.inbound.udp[udp_index].as_raw_fd();
        // The batch is announced first, so that a waiting worker always sees its datagrams either in the socket or here.
        self.progress.begin_batch();
        let InboundReceiver { udp_batch, arena, .. } = &mut self.inbound;
        let (count, is_drained) = udp_batch.receive_into(fd, &mut arena[UDP_OFFSET..]).unwrap_or((0, true));

        let mut unsealer = Unsealer::new(&self.shared, &self.progress, BatchContext::new(snapshot, now));
        for i in 0..count {
            let Some(message) = self.inbound.udp_batch.locate(i) else { continue };
            self.progress.begin_message(message.arrived);
            self.inbound.take_udp(&mut unsealer, &message, joining, &mut self.transmitter);
        }
        // This updates the last sender's counters and unlocks its peer.
        drop(unsealer);
        self.progress.end_batch();

        if count > 0 {
            self.deliver_batch(snapshot, now);
        }
        if is_drained {
            self.inbound.ready.clear(udp_index);
        }
        count
    }

    /// Receives and delivers one batch from a raw socket. Returns the number of messages.
    #[inline]
    fn receive_raw(&mut self, raw_index: usize, snapshot: &Snapshot, joining: CoalesceMode, now: Instant) -> usize {
        let socket = &self.inbound.raw[raw_index].socket;
        let fd = socket.fd.as_raw_fd();
        let kind = RawSocketKind { family: socket.family, protocol: socket.protocol };

        // The batch is moved out, because its messages are borrowed while the receiver changes.
        let mut batch = std::mem::replace(&mut self.inbound.raw_batch, ReceiveBatch::new(0, 0));
        let (count, is_drained) = batch.receive(fd).unwrap_or((0, true));

        if count > 0 {
            let mut context = BatchContext::new(snapshot, now);
            if let Some(sizes) = &mut self.inbound.raw[raw_index].segment_sizes {
                sizes.expect_more();
            }
            for message in (0..count).filter_map(|i| batch.message(i)) {
                let report = CoalesceReport::of(&message, self.inbound.raw[raw_index].segment_sizes.as_mut());
                self.inbound.take_raw(&mut context, &message, report, kind, joining);
            }
            context.unlock_peer();

            self.deliver_batch(snapshot, now);
        }

        if is_drained {
            let socket_index = self.inbound.udp.len() + raw_index;
            self.inbound.ready.clear(socket_index);
        }
        self.inbound.raw_batch = batch;
        count
    }

    /// Delivers a packet that the predecessor has opened during a take-over, as a batch of its own.
    pub(super) fn receive_opened(&mut self, peer: PeerIndex, tos: u8, packet: &[u8]) {
        let snapshot = self.shared.snapshot.load();
        let now = Instant::now();
        let Some(path) = snapshot.peer(peer) else { return };
        let Some(space) = self.inbound.arena.get_mut(..packet.len()) else { return };

        space.copy_from_slice(packet);
        path.peer.counters.received(1, packet.len() as u64, self.shared.millis(now));

        self.refresh_services(now);
        self.inbound.take_inner(0, packet.len(), peer, tos, CoalesceMode::Off, ArrivalKind::sealed_by(&path.peer));
        self.deliver_batch(&snapshot, now);
        self.blocked = self.transmitter.flush();
    }

    /// Decides and writes the packets and super-packets of a batch, and empties it.
    fn deliver_batch(&mut self, snapshot: &Snapshot, now: Instant) {
        let mut arena = std::mem::take(&mut self.inbound.arena);
        let coalescer = std::mem::take(&mut self.inbound.coalescer);
        let mut context = BatchContext::new(snapshot, now);

        for entry in coalescer.entries() {
            let mut packet = SuperPacket::joined(entry, &mut arena);
            let peer = PeerIndex(entry.tag);

            // A spoke is a local client, so its packets are decided on the outbound path.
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

    /// Consumes replies to probes and drops packets beyond their source's share. Returns whether the packet ends here.
    ///
    /// These checks concern only packets that have just arrived, not those that waited for labels.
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
    /// get congestion signals and slow down. A packet that passes is charged to the share.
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
        let snapshot = context.snapshot;
        let headers = packet.headers;
        let Some((id, sequence)) = probe::reply_ids(headers, packet.head()) else { return false };
        if !snapshot.tables.local.host.contains(&headers.dst) {
            return false;
        }

        // Any other identifier belongs to a ping. If that is not the daemon's, the reply goes on to the host.
        if id != self.shared.probe_id {
            return self.shared.pings.answered(id, sequence, context.now);
        }

        let Some(path) = snapshot.peer(peer) else { return false };
        let mut probes = path.peer.probes.lock();
        if probe::is_of_path(headers) {
            probes.path.handle_answer(sequence);
        } else {
            probes.answer(sequence, context.now);
        }
        true
    }
}

#[cfg(test)]
mod tests;
