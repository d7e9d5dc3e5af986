//! Encapsulates packets to peers and hands them to the underlay in batches.
//!
//! [`Transmitter::send_to`] chooses one of four ways for a packet or super-packet:
//!
//! | way | code | the peer is locked |
//! | --- | --- | --- |
//! | GRE or IPIP | here | throughout |
//! | WireGuard, in the pair's main session | `sessions` | throughout, except to wait for older datagrams |
//! | WireGuard, in a lane's own session | `sessions` | only to look the session up |
//! | AES | `lane` | only to reserve counters |
//!
//! Packets normally stay in their socket's batch until it is full or [`Transmitter::flush`] is called. Sending never waits for a
//! socket: if both the batch and the socket are full, the remaining packets are dropped and counted.

mod batched_socket;
mod lane;
mod outgoing;
mod sessions;

use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::time::Instant;

use overlay_wire::gre::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, GreHeader};
use overlay_wire::ipip::{OUTER_TTL, OuterHeader};
use overlay_wire::offload::{GsoKind, VnetHeader};
use overlay_wire::packet::Headers;
use overlay_wire::{Encapsulation, PeerIndex, ecn};

use super::context::{BatchContext, LockedPeer};
use crate::counters::PathDrop;
use crate::device::QueueIndex;
use crate::shared::{ForwarderState, SharedRef};
use crate::snapshot::{SendMode, Snapshot};
use crate::underlay::{Encapsulator, EncapsulatorBatch, OuterDestination, OuterFragments, RawProtocol};
use crate::wireguard::order::FlushPublisher;
use batched_socket::{BatchedSocket, UDP_BATCH_BYTES};
use lane::AesLane;
pub(super) use outgoing::InnerInfo;
pub(crate) use outgoing::OutgoingPackets;
pub(crate) use outgoing::needs_fragments;

/// Bytes gathered before a flush for raw sockets, which take packets one by one.
const RAW_BATCH_BYTES: usize = 1 << 20;
/// Largest inner packet and its padding.
const SCRATCH_BYTES: usize = 65_535 + 16;
/// Room for the headers of a super-packet: IPv6 with 256 bytes of extensions, and TCP with options.
const HEADER_SCRATCH_BYTES: usize = 512;
/// Most bytes of headers in front of a plain packet: IPv6, and GRE with a key.
const MAX_OUTER_HEADER_BYTES: usize = 40 + 8;

/// The sockets a worker sends with.
#[derive(Clone, Debug, Default)]
pub struct SendSockets {
    /// UDP over IPv4.
    pub udp4: Option<Arc<OwnedFd>>,
    /// UDP over IPv6.
    pub udp6: Option<Arc<OwnedFd>>,
    /// Raw sockets: over IPv4, then over IPv6, in the order of [`RawProtocol::ALL`].
    pub raw: [[Option<Arc<OwnedFd>>; 3]; 2],
    /// Replaces the raw sockets and takes super-packets whole, if the kernel supports it.
    pub encapsulator: Option<Arc<Encapsulator>>,
}

/// The inner packets that one call has added to a batch, and their bytes.
#[derive(Clone, Copy, Debug)]
struct SentTotals {
    packets: u64,
    bytes: u64,
}

impl SentTotals {
    const NONE: Self = Self { packets: 0, bytes: 0 };
}

/// The sending half of a worker.
pub(super) struct Transmitter {
    shared: SharedRef,
    /// The listening sockets, over IPv4 and over IPv6.
    udp: [Option<BatchedSocket>; 2],
    /// In the order of [`SendSockets::raw`].
    raw: [[Option<BatchedSocket>; 3]; 2],
    encapsulator: Option<EncapsulatorBatch>,
    lane: AesLane,
    /// Room for one inner packet that must be copied, for example to pad it.
    scratch: Box<[u8]>,
    /// The headers of a super-packet, while it is cut in place.
    header_scratch: [u8; HEADER_SCRATCH_BYTES],
    /// Tells other workers when this one has flushed, so that they do not overtake its datagrams by too much.
    flush_publisher: FlushPublisher,
}

impl Transmitter {
    pub(super) fn new(shared: SharedRef, worker: QueueIndex, sockets: &SendSockets) -> Self {
        Self {
            shared,
            udp: [sockets.udp4.clone().map(batched_udp), sockets.udp6.clone().map(batched_udp)],
            raw: sockets.raw.each_ref().map(|family| family.each_ref().map(|fd| fd.clone().map(batched_raw))),
            encapsulator: sockets.encapsulator.as_deref().and_then(open_encapsulator_batch),
            lane: AesLane::new(worker),
            scratch: vec![0; SCRATCH_BYTES].into_boxed_slice(),
            header_scratch: [0; HEADER_SCRATCH_BYTES],
            flush_publisher: FlushPublisher::default(),
        }
    }

    /// Encapsulates packets to a peer, and counts them as sent. The peer may stay locked in `context`.
    pub(super) fn send_to(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
    ) {
        let Some(path) = context.snapshot.peer(peer) else { return };
        let sent = self.encapsulate_for(context, peer, outgoing, inner);
        if sent.packets > 0 {
            path.peer.counters.sent(sent.packets, sent.bytes);
        }
    }

    /// Chooses the encapsulation and the keys, and adds the packets to a batch.
    #[inline]
    fn encapsulate_for(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
    ) -> SentTotals {
        let now = context.now;
        let may_leave_main_session = context.may_leave_main_session;

        // If an earlier packet of the batch has found the lane's session, the peer need not be locked.
        if context.lane_session(peer, inner.flow).is_none() {
            let Some(locked) = context.lock_peer(peer, &self.shared.lock_waits) else { return SentTotals::NONE };
            if locked.path.encapsulation != Encapsulation::Wireguard {
                return self.send_plain(locked, &outgoing, inner.tos, inner.mtu);
            }

            // The daemon's own packets keep the main session alive, and do not count towards a busy lane.
            if !may_leave_main_session {
                let lane = self.choose_lane(locked, inner.flow, 0, now);
                return self.seal_in_main_session(locked, outgoing, inner, lane, now);
            }

            // The pair has AES keys. Once the counters are reserved, sealing needs no lock.
            if let Some(inputs) = self.lane.reserve(locked, &outgoing, inner.tos, now) {
                context.unlock_peer();
                return self.lane.send(&self.shared, &mut self.udp, inputs, &outgoing, inner.mtu);
            }

            let Some(route) = locked.lane_route(inner.flow, now) else {
                // The flow's lane has no session of its own. It asks for one if these packets make it busy.
                let lane = self.choose_lane(locked, inner.flow, outgoing.count(), now);
                return self.seal_in_main_session(locked, outgoing, inner, lane, now);
            };
            context.lanes = Some(route);
        }

        context.unlock_peer();
        let Some((route, session)) = context.lane_session(peer, inner.flow) else { return SentTotals::NONE };
        let is_from_own_port = self.choose_port(route, session, inner, outgoing.count(), now);
        self.seal_in_lane_session(route, session, is_from_own_port, outgoing, inner)
    }

    /// Sends padded probes, each inner list as one run, whatever is believed about the path. They bypass the filter and its check
    /// of sizes. Returns whether a socket is full, in which case the remaining runs are not sent.
    pub(super) fn probe(&mut self, snapshot: &Snapshot, peer: PeerIndex, runs: &[Vec<Vec<u8>>]) -> bool {
        for run in runs {
            // Each run starts in an empty batch, so that it is not joined with other datagrams.
            if self.flush() {
                return true;
            }

            let mut context = BatchContext::new(snapshot, Instant::now());
            let Some(locked) = context.lock_peer(peer, &self.shared.lock_waits) else { break };
            locked.sending = SendMode::InRuns;

            for packet in run {
                let outgoing = OutgoingPackets::Packet(packet);
                // The probe's own length stands in for the MTU that it tests.
                let mtu = packet.len();
                let sent = match locked.path.encapsulation {
                    Encapsulation::Wireguard if !locked.usable => break,
                    Encapsulation::Wireguard => {
                        self.seal_in_main_session(locked, outgoing, InnerInfo::own(mtu), None, Instant::now())
                    }
                    Encapsulation::Ipip | Encapsulation::Gre => self.send_plain(locked, &outgoing, 0, mtu),
                };

                // Padding is not counted, here as elsewhere.
                let unpadded_len = Headers::parse(packet).map_or(0, |headers| u64::from(headers.total_len));
                locked.path.peer.counters.sent(sent.packets, sent.packets * unpadded_len);
            }
        }
        self.flush()
    }

    /// Relays another pair's datagram behind a new header. Returns whether there was space for it.
    pub(super) fn relay(
        &mut self,
        header: &[u8],
        inner: &[u8],
        destination: &OuterDestination,
        sending: SendMode,
    ) -> bool {
        let Some(socket) = &mut self.udp[usize::from(destination.to.is_ipv6())] else { return false };
        let len = header.len() + inner.len();
        let Some(out) = socket.reserve(len, &self.shared) else { return false };

        out[..header.len()].copy_from_slice(header);
        out[header.len()..].copy_from_slice(inner);
        socket.batch.set_lane(None);
        socket.commit(len, destination, OuterFragments::Never, sending);
        true
    }

    /// Sends packets in GRE or IPIP: through the encapsulator if possible, and otherwise one by one through a raw socket.
    fn send_plain(
        &mut self,
        locked: &mut LockedPeer<'_>,
        outgoing: &OutgoingPackets<'_>,
        tos: u8,
        inner_mtu: usize,
    ) -> SentTotals {
        let count = outgoing.count();
        let Some(path) = locked.path.plain else {
            self.shared.counters.add(PathDrop::NoPath, count as u64);
            return SentTotals::NONE;
        };

        let is_inner_ipv4 = outgoing.first_byte().is_some_and(|byte| byte >> 4 == 4);
        let ethertype = if is_inner_ipv4 { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 };
        let gre = (locked.path.encapsulation == Encapsulation::Gre).then_some(locked.path.gre);
        let protocol = match gre {
            Some(_) => RawProtocol::Gre,
            None if is_inner_ipv4 => RawProtocol::Ipv4,
            None => RawProtocol::Ipv6,
        };
        let fragments = outgoing.fragments(inner_mtu);

        // The encapsulator gives every segment the same GRE header, which rules out checksums and sequence numbers.
        if let Some(interface) = locked.path.interface
            && let Some(source) = path.source
            && fragments == OuterFragments::Never
            && self.encapsulator.is_some()
            && gre.is_none_or(|options| !options.checksum && !options.sequence)
        {
            let outer = OuterHeader {
                src: source,
                dst: path.to.ip(),
                protocol: protocol.number(),
                tos: ecn::encapsulate(tos),
                ttl: OUTER_TTL,
                payload_len: 0,
            };
            let header =
                gre.map(|options| GreHeader { protocol: ethertype, key: options.key, sequence: None, checksum: false });
            return self.send_through_encapsulator(OuterFraming::new(interface, outer, header), outgoing);
        }

        let family = usize::from(path.to.is_ipv6());
        let Some(socket) = &mut self.raw[family][protocol as usize] else {
            self.shared.counters.add(PathDrop::NoPath, count as u64);
            return SentTotals::NONE;
        };
        let destination = OuterDestination { tos: ecn::encapsulate(tos), ..path };

        let mut sent = SentTotals::NONE;
        for i in 0..count {
            let header = gre.map(|options| GreHeader {
                protocol: ethertype,
                key: options.key,
                sequence: options.sequence.then_some(locked.state.gre_sequence),
                checksum: options.checksum,
            });
            let header_len = header.map_or(0, |header| header.buffer_len());
            let Some(out) = socket.reserve(header_len + outgoing.longest(), &self.shared) else {
                self.shared.counters.add(PathDrop::UnderlayFull, (count - i) as u64);
                break;
            };

            // The packet is written first, because GRE's checksum covers it.
            let len = outgoing.emit(i, &mut out[header_len..]);
            if let Some(header) = header {
                header.emit(&mut out[..header_len + len]);
                locked.state.gre_sequence = locked.state.gre_sequence.wrapping_add(1);
            }
            socket.commit(header_len + len, &destination, fragments, locked.sending);

            sent.packets += 1;
            sent.bytes += len as u64;
        }

        if gre.is_some_and(|options| options.sequence) {
            // Flush while the peer is locked. Otherwise another worker could send later numbers first, and the peer would drop these.
            socket.flush(&self.shared);
        }
        sent
    }

    /// Passes packets to the kernel, which adds their outer headers. Only TCP super-packets go whole, because the receiver
    /// could not recover the boundaries of UDP datagrams.
    fn send_through_encapsulator(&mut self, mut framing: OuterFraming, outgoing: &OutgoingPackets<'_>) -> SentTotals {
        let Some(batch) = &mut self.encapsulator else { return SentTotals::NONE };
        let count = outgoing.count();

        if let OutgoingPackets::Segments(segments) = outgoing {
            let (whole, vnet) = segments.whole();
            // With its outer headers, the super-packet must still fit IP's length field.
            if vnet.gso != GsoKind::Udp && whole.len() + MAX_OUTER_HEADER_BYTES <= usize::from(u16::MAX) {
                if framing.push(batch, &vnet, whole, &self.shared) {
                    return SentTotals { packets: count as u64, bytes: whole.len() as u64 };
                }
                self.shared.counters.add(PathDrop::UnderlayFull, count as u64);
                return SentTotals::NONE;
            }
        }

        let mut sent = SentTotals::NONE;
        for i in 0..count {
            let len = outgoing.emit(i, &mut self.scratch);
            if !framing.push(batch, &VnetHeader::default(), &self.scratch[..len], &self.shared) {
                self.shared.counters.add(PathDrop::UnderlayFull, (count - i) as u64);
                break;
            }
            sent.packets += 1;
            sent.bytes += len as u64;
        }
        sent
    }

    /// Flushes all batches. Returns whether any socket is full.
    pub(super) fn flush(&mut self) -> bool {
        let mut blocked = false;
        let raw = self.raw.iter_mut().flatten();
        for socket in self.udp.iter_mut().chain(&mut self.lane.ports).chain(raw).flatten() {
            if !socket.batch.is_empty() {
                blocked |= socket.flush(&self.shared);
            }
        }
        self.flush_publisher.handle_flush();

        if let Some(batch) = &mut self.encapsulator
            && !batch.is_empty()
        {
            let (refused, is_full) = batch.flush();
            self.shared.counters.add(PathDrop::UnderlayRefused, refused);
            blocked |= is_full;
            if batch.is_gone() {
                tracing::warn!("the device for GRE and IPIP was taken down; they use raw sockets until the next start");
                self.encapsulator = None;
            }
        }
        blocked
    }

    /// Returns the unused memory of all batches to the kernel.
    pub(super) fn release_buffers(&mut self) {
        let raw = self.raw.iter_mut().flatten();
        for socket in self.udp.iter_mut().chain(&mut self.lane.ports).chain(raw).flatten() {
            socket.batch.release_buffer();
        }
        if let Some(batch) = &mut self.encapsulator {
            batch.release_buffer();
        }
    }

    /// The sockets that have datagrams waiting, to poll until they are writable.
    pub(super) fn blocked_sockets(&self) -> impl Iterator<Item = RawFd> + '_ {
        let raw = self.raw.iter().flatten();
        self.udp
            .iter()
            .chain(&self.lane.ports)
            .chain(raw)
            .flatten()
            .filter(|socket| !socket.batch.is_empty())
            .map(|socket| socket.fd.as_raw_fd())
            .chain(self.encapsulator.iter().filter(|batch| !batch.is_empty()).map(EncapsulatorBatch::raw_fd))
    }
}

/// The outer headers that the encapsulator adds to a peer's packets, and the interface by which they leave.
struct OuterFraming {
    interface: u32,
    /// Its `payload_len` is set for each packet.
    outer: OuterHeader,
    gre: Option<GreHeader>,
    gre_len: usize,
}

impl OuterFraming {
    #[inline]
    fn new(interface: u32, outer: OuterHeader, gre: Option<GreHeader>) -> Self {
        Self { interface, outer, gre, gre_len: gre.map_or(0, |header| header.buffer_len()) }
    }

    /// Adds a packet to the batch, after a flush if the batch is full. Returns false if there is still no space.
    #[inline]
    fn push(
        &mut self,
        batch: &mut EncapsulatorBatch,
        vnet: &VnetHeader,
        packet: &[u8],
        shared: &ForwarderState,
    ) -> bool {
        self.outer.payload_len = (self.gre_len + packet.len()) as u16;
        if batch.push(self.interface, &self.outer, self.gre.as_ref(), vnet, packet) {
            return true;
        }

        let (refused, _) = batch.flush();
        shared.counters.add(PathDrop::UnderlayRefused, refused);
        batch.push(self.interface, &self.outer, self.gre.as_ref(), vnet, packet)
    }
}

fn batched_udp(fd: Arc<OwnedFd>) -> BatchedSocket {
    BatchedSocket::new(fd, UDP_BATCH_BYTES, true)
}

fn batched_raw(fd: Arc<OwnedFd>) -> BatchedSocket {
    BatchedSocket::new(fd, RAW_BATCH_BYTES, false)
}

/// Opens this worker's socket to the encapsulator. Without it, GRE and IPIP use the raw sockets.
fn open_encapsulator_batch(encapsulator: &Encapsulator) -> Option<EncapsulatorBatch> {
    match encapsulator.batch(RAW_BATCH_BYTES) {
        Ok(batch) => Some(batch),
        Err(error) => {
            tracing::warn!(cause = %error, "no packet socket; super-packets are segmented here");
            None
        }
    }
}
