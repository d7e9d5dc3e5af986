//! Encapsulating packets to peers and handing them to the underlay in batches.

mod batched_socket;
mod lane;
mod outgoing;
mod sessions;

use std::os::fd::{AsRawFd, OwnedFd};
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
use crate::shared::SharedRef;
use crate::snapshot::{SendMode, Snapshot};
use crate::underlay::{Encapsulator, EncapsulatorBatch, OuterDestination, OuterFragments, RawProtocol};
use crate::wireguard::order::FlushPublisher;
use batched_socket::{BatchedSocket, UDP_BATCH_BYTES};
use lane::AesLane;
pub(super) use outgoing::InnerInfo;
pub use outgoing::OutgoingPackets;
pub(crate) use outgoing::needs_fragments;

/// Bytes gathered before a flush for raw sockets, which take packets one by one.
const RAW_BATCH_BYTES: usize = 1 << 20;
/// Largest inner packet and its padding.
const SCRATCH: usize = 65_535 + 16;
/// Room for the headers of a super-packet: IPv6 with 256 bytes of extensions, and TCP with options.
const HEADERS: usize = 512;
/// Most bytes of headers in front of a plain packet: IPv6, and GRE with a key.
const MAX_IN_FRONT: usize = 40 + 8;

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

/// The sending half of a worker.
pub(super) struct Transmitter {
    shared: SharedRef,
    udp: [Option<BatchedSocket>; 2],
    raw: [[Option<BatchedSocket>; 3]; 2],
    encapsulator: Option<EncapsulatorBatch>,
    lane: AesLane,
    scratch: Box<[u8]>,
    headers: [u8; HEADERS],
    sender: FlushPublisher,
}

impl Transmitter {
    pub(super) fn new(shared: SharedRef, worker: QueueIndex, sockets: &SendSockets) -> Self {
        let udp = |fd: &Option<Arc<OwnedFd>>| fd.clone().map(|fd| BatchedSocket::new(fd, UDP_BATCH_BYTES, true));
        let raw = |fd: &Option<Arc<OwnedFd>>| fd.clone().map(|fd| BatchedSocket::new(fd, RAW_BATCH_BYTES, false));
        Self {
            shared,
            udp: [udp(&sockets.udp4), udp(&sockets.udp6)],
            raw: sockets.raw.each_ref().map(|family| family.each_ref().map(raw)),
            encapsulator: sockets.encapsulator.as_ref().and_then(|encapsulator| {
                encapsulator
                    .batch(RAW_BATCH_BYTES)
                    .inspect_err(|error| {
                        tracing::warn!(cause = %error, "no packet socket; super-packets are segmented here");
                    })
                    .ok()
            }),
            lane: AesLane::new(worker),
            scratch: vec![0; SCRATCH].into_boxed_slice(),
            headers: [0; HEADERS],
            sender: FlushPublisher::default(),
        }
    }

    /// Encapsulates to a peer.
    pub(super) fn send_to(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
    ) {
        let Some(path) = context.snapshot.peer(peer) else { return };
        let (packets, bytes) = self.encapsulate_for(context, peer, outgoing, inner);
        if packets > 0 {
            path.peer.counters.sent(packets, bytes);
        }
    }

    /// Chooses the encapsulation and the keys. Returns how many packets were sent, and their bytes.
    #[inline]
    fn encapsulate_for(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        outgoing: OutgoingPackets<'_>,
        inner: InnerInfo,
    ) -> (u64, u64) {
        let now = context.now;
        let may_leave_main_session = context.may_leave_main_session;

        if context.lane_session(peer, inner.flow).is_none() {
            let Some(locked) = context.lock_peer(peer, &self.shared.lock_waits) else { return (0, 0) };
            if locked.path.encapsulation != Encapsulation::Wireguard {
                return self.plain(locked, &outgoing, inner.tos, inner.mtu);
            }
            if !may_leave_main_session {
                let lane = self.choose_lane(locked, inner.flow, 0, now);
                return self.seal_in_main_session(locked, outgoing, inner, lane, now);
            }
            if let Some(inputs) = self.lane.reserve(locked, &outgoing, inner.tos, now) {
                context.unlock_peer();
                return self.lane.send(&self.shared, &mut self.udp, inputs, &outgoing, inner.mtu);
            }
            let Some(route) = locked.lane_route(inner.flow, now) else {
                let lane = self.choose_lane(locked, inner.flow, outgoing.count(), now);
                return self.seal_in_main_session(locked, outgoing, inner, lane, now);
            };
            context.lanes = Some(route);
        }

        context.unlock_peer();
        let Some((route, session)) = context.lane_session(peer, inner.flow) else { return (0, 0) };
        let is_from_own_port = self.choose_port(route, session, inner, outgoing.count(), now);
        self.seal_in_lane_session(route, session, is_from_own_port, outgoing, inner)
    }

    /// Sends padded probes, each inner list as one run, whatever is believed about the path. They pass neither the filter nor its
    /// check of sizes. Returns whether any socket is full; the rest is left out then.
    pub(super) fn probe(&mut self, snapshot: &Snapshot, peer: PeerIndex, runs: &[Vec<Vec<u8>>]) -> bool {
        for run in runs {
            if self.flush() {
                return true;
            }
            let mut context = BatchContext::new(snapshot, Instant::now());
            let Some(locked) = context.lock_peer(peer, &self.shared.lock_waits) else { break };
            locked.sending = SendMode::InRuns;
            for packet in run {
                let (outgoing, size) = (OutgoingPackets::Packet(packet), packet.len());
                let (sent, _) = match locked.path.encapsulation {
                    Encapsulation::Wireguard if !locked.usable => break,
                    Encapsulation::Wireguard => {
                        self.seal_in_main_session(locked, outgoing, InnerInfo::own(size), None, Instant::now())
                    }
                    Encapsulation::Ipip | Encapsulation::Gre => self.plain(locked, &outgoing, 0, size),
                };
                // Padding is not counted, here as elsewhere.
                let bytes = Headers::parse(packet).map_or(0, |headers| u64::from(headers.total_len));
                locked.path.peer.counters.sent(sent, sent * bytes);
            }
        }
        self.flush()
    }

    /// Sends another pair's datagram on, behind a new header. Returns whether there was space.
    pub(super) fn relay(
        &mut self,
        (header, inner): (&[u8], &[u8]),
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

    fn plain(
        &mut self,
        locked: &mut LockedPeer<'_>,
        outgoing: &OutgoingPackets<'_>,
        tos: u8,
        inner_mtu: usize,
    ) -> (u64, u64) {
        let count = outgoing.count();
        let Some(path) = locked.path.plain else {
            self.shared.counters.add(PathDrop::NoPath, count as u64);
            return (0, 0);
        };
        let inner_v4 = outgoing.first_byte().is_some_and(|byte| byte >> 4 == 4);
        let gre = (locked.path.encapsulation == Encapsulation::Gre).then_some(locked.path.gre);
        let protocol = match (gre, inner_v4) {
            (Some(_), _) => RawProtocol::Gre,
            (None, true) => RawProtocol::Ipv4,
            (None, false) => RawProtocol::Ipv6,
        };
        let fragments = outgoing.fragments(inner_mtu);
        if let (Some(interface), Some(source), OuterFragments::Never) = (locked.path.interface, path.source, fragments)
            && self.encapsulator.is_some()
            && gre.is_none_or(|gre| !gre.checksum && !gre.sequence)
        {
            let outer = OuterHeader {
                src: source,
                dst: path.to.ip(),
                protocol: protocol.number(),
                tos: ecn::encapsulate(tos),
                ttl: OUTER_TTL,
                payload_len: 0,
            };
            return self.encapsulate(interface, outer, gre.map(|gre| (gre.key, inner_v4)), outgoing);
        }
        let family = usize::from(path.to.is_ipv6());
        let Some(socket) = &mut self.raw[family][protocol as usize] else {
            self.shared.counters.add(PathDrop::NoPath, count as u64);
            return (0, 0);
        };
        let destination = OuterDestination { tos: ecn::encapsulate(tos), ..path };
        let (mut packets, mut bytes) = (0, 0);
        for i in 0..count {
            let header = gre.map(|options| GreHeader {
                protocol: if inner_v4 { 0x0800 } else { 0x86dd },
                key: options.key,
                sequence: options.sequence.then_some(locked.state.gre_sequence),
                checksum: options.checksum,
            });
            let header_len = header.map_or(0, |header| header.buffer_len());
            let Some(out) = socket.reserve(header_len + outgoing.longest(), &self.shared) else {
                self.shared.counters.add(PathDrop::UnderlayFull, (count - i) as u64);
                break;
            };
            let len = outgoing.emit(i, &mut out[header_len..]);
            if let Some(header) = header {
                header.emit(&mut out[..header_len + len]);
                locked.state.gre_sequence = locked.state.gre_sequence.wrapping_add(1);
            }
            socket.commit(header_len + len, &destination, fragments, locked.sending);
            packets += 1;
            bytes += len as u64;
        }
        if gre.is_some_and(|options| options.sequence) {
            // Flush while the peer is locked. Otherwise another worker could send later numbers first, and the peer would drop these.
            socket.flush(&self.shared);
        }
        (packets, bytes)
    }

    /// Passes packets to the kernel with their outer header. Only TCP super-packets go whole, because the receiver
    /// could not recover the boundaries of UDP datagrams.
    fn encapsulate(
        &mut self,
        interface: u32,
        mut outer: OuterHeader,
        gre: Option<(Option<u32>, bool)>,
        outgoing: &OutgoingPackets<'_>,
    ) -> (u64, u64) {
        let Some(batch) = &mut self.encapsulator else { return (0, 0) };
        let gre = gre.map(|(key, inner_v4)| GreHeader {
            protocol: if inner_v4 { ETHERTYPE_IPV4 } else { ETHERTYPE_IPV6 },
            key,
            sequence: None,
            checksum: false,
        });
        let in_front = gre.map_or(0, |gre| gre.buffer_len());
        let mut push = |vnet: &VnetHeader, packet: &[u8]| {
            outer.payload_len = (in_front + packet.len()) as u16;
            if batch.push(interface, &outer, gre.as_ref(), vnet, packet) {
                return true;
            }
            let (refused, _) = batch.flush();
            self.shared.counters.add(PathDrop::UnderlayRefused, refused);
            batch.push(interface, &outer, gre.as_ref(), vnet, packet)
        };
        let (mut packets, mut bytes) = (0, 0);
        let count = outgoing.count();
        if let OutgoingPackets::Segments(segments) = outgoing {
            let (whole, vnet) = segments.whole();
            if vnet.gso != GsoKind::Udp && whole.len() + MAX_IN_FRONT <= usize::from(u16::MAX) {
                if push(&vnet, whole) {
                    return (count as u64, whole.len() as u64);
                }
                self.shared.counters.add(PathDrop::UnderlayFull, count as u64);
                return (0, 0);
            }
        }
        for i in 0..count {
            let len = outgoing.emit(i, &mut self.scratch);
            if !push(&VnetHeader::default(), &self.scratch[..len]) {
                self.shared.counters.add(PathDrop::UnderlayFull, (count - i) as u64);
                break;
            }
            packets += 1;
            bytes += len as u64;
        }
        (packets, bytes)
    }

    /// Flushes all batches. Returns whether any socket is full.
    pub(super) fn flush(&mut self) -> bool {
        let mut blocked = false;
        let raw = self.raw.iter_mut().flatten();
        for socket in self.udp.iter_mut().chain(&mut self.lane.ports).chain(raw).flatten() {
            blocked |= !socket.batch.is_empty() && socket.flush(&self.shared);
        }
        self.sender.handle_flush();
        if let Some(batch) = self.encapsulator.as_mut().filter(|batch| !batch.is_empty()) {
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
    pub(super) fn blocked_sockets(&self) -> impl Iterator<Item = i32> + '_ {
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
