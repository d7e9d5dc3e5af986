//! From the TUN to the peers: read, parse once, decide once, cut, encapsulate.

use std::io::{self, IoSlice};
use std::time::Instant;

use overlay_dataplane::{DropReason, Notes, Origin, Question, Released, Verdict};
use overlay_wire::PeerIndex;
use overlay_wire::fragment;
use overlay_wire::offload::coalesce::is_damaged;
use overlay_wire::offload::{GsoKind, Segments, VnetHeader, complete_checksum};
use overlay_wire::packet::{Headers, Transport};

use super::transmit::{LockedPeer, Outgoing, hold};
use super::{ENOUGH_BYTES, MAX_PACKET, READS, Worker, inner_mtu, release};
use crate::capture::Observation;
use crate::counters::PathDrop;
use crate::device;
use crate::shared::WorkerEvent;
use crate::snapshot::Snapshot;

/// What one read of the device gave.
pub(super) enum Read {
    /// A packet or super-packet, and its length.
    Packet(VnetHeader, usize),
    /// One that cannot be used; it is counted.
    Unusable,
    /// None is left, or the device is gone.
    Nothing,
}

impl Worker {
    /// Reads once into the front of a buffer of at least [`MAX_PACKET`] bytes.
    pub(super) fn read_one(&mut self, buffer: &mut [u8]) -> Read {
        let Some(queue) = &self.queue else { return Read::Nothing };
        match queue.read(&mut buffer[..MAX_PACKET]) {
            Ok((vnet, len)) => Read::Packet(vnet, len),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.shared.counters.add(PathDrop::Offload, 1);
                Read::Unusable
            }
            Err(error) => {
                if device::vanished(&error) {
                    self.device_lost();
                }
                self.has_read_all = true;
                Read::Nothing
            }
        }
    }

    /// Reads and sends at most a batch; how many packets or super-packets were read.
    pub(super) fn read_device(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let mut buffer = std::mem::take(&mut self.read_buffer);
        let mut held = None;
        let (mut count, mut bytes) = (0, 0);
        while count < READS && bytes < ENOUGH_BYTES {
            match self.read_one(&mut buffer) {
                Read::Packet(vnet, len) => {
                    bytes += len;
                    self.outbound(snapshot, &mut held, &mut buffer[..len], vnet, now);
                }
                Read::Unusable => {}
                Read::Nothing => break,
            }
            count += 1;
        }
        release(&mut held);
        self.read_buffer = buffer;
        count
    }

    /// Treats a packet of our own as if it had been read.
    pub(super) fn inject(&mut self, snapshot: &Snapshot, packet: &mut [u8], now: Instant) {
        let mut held = None;
        self.outbound(snapshot, &mut held, packet, VnetHeader::default(), now);
    }

    pub(super) fn outbound<'s>(
        &mut self,
        snapshot: &'s Snapshot,
        held: &mut Option<LockedPeer<'s>>,
        packet: &mut [u8],
        mut vnet: VnetHeader,
        now: Instant,
    ) {
        let headers = match Headers::parse(packet) {
            Ok(headers) => headers,
            Err(error) => {
                let verdict = self.engine.malformed(&error);
                if self.shared.captures.is_active() {
                    let (notes, revision) = (&Notes::default(), snapshot.tables.revision);
                    let observation =
                        Observation { origin: Origin::Tun, verdict, notes, revision, headers: None, parts: &[packet] };
                    self.shared.captures.record(&observation);
                }
                return;
            }
        };
        if self.is_own_datagram(snapshot, &headers) {
            self.shared.counters.add(PathDrop::Loop, 1);
            let _ = self.shared.events.try_send(WorkerEvent::Loop);
            return;
        }
        let Some(cut) = self.cut(packet, &headers, &mut vnet) else { return };
        let headers = if !self.services.is_empty() {
            match self.translate_outbound(snapshot, headers, packet, &vnet, cut.1, now) {
                Some(headers) => headers,
                None => return,
            }
        } else {
            headers
        };
        self.decide(snapshot, held, (packet, &headers), vnet, cut, now);
    }

    /// The length of the largest segment, and how many there are; a single packet gets its checksum. `None`: it cannot be used, and
    /// is counted. The device header may be a container's work: what goes on is our own, made from the packet's headers.
    #[inline]
    pub(super) fn cut(&mut self, packet: &mut [u8], headers: &Headers, vnet: &mut VnetHeader) -> Option<(usize, u32)> {
        if vnet.gso != GsoKind::None {
            let Ok(segments) = Segments::new(packet, headers, vnet) else {
                self.shared.counters.add(PathDrop::Offload, 1);
                return None;
            };
            *vnet = VnetHeader { needs_checksum: vnet.needs_checksum, ..segments.whole().1 };
            return Some((segments.segment_len(), segments.count() as u32));
        }
        if vnet.needs_checksum && complete_checksum(packet, headers, vnet).is_err() {
            self.engine.count_drop(DropReason::Malformed, 1);
            return None;
        }
        // What the kernel left unfinished, or joined, it knows to be whole.
        if !vnet.needs_checksum && is_damaged(packet, headers) {
            self.shared.counters.add(PathDrop::Checksum, 1);
            return None;
        }
        *vnet = VnetHeader::default();
        Some((usize::from(headers.total_len), 1))
    }

    /// Decides a packet that goes to no virtual address, or was led on from there, and does what the verdict says.
    pub(super) fn decide<'s>(
        &mut self,
        snapshot: &'s Snapshot,
        held: &mut Option<LockedPeer<'s>>,
        (packet, headers): (&mut [u8], &Headers),
        vnet: VnetHeader,
        (segment_len, segments): (usize, u32),
        now: Instant,
    ) {
        let verdict = if self.shared.captures.is_active() {
            let question = Question { origin: Origin::Tun, headers, segment_len, segments };
            self.decide_captured(snapshot, &question, packet, now)
        } else {
            self.engine.outbound(&snapshot.tables, headers, packet, segment_len, segments, now, &mut self.reply)
        };
        match verdict {
            // An instance on this host answers.
            Verdict::Deliver if !self.translate_reply(snapshot, headers, packet, &vnet, now) => return,
            Verdict::DropWithReply(_) => self.translate_own_reply(snapshot, now),
            Verdict::Drop(reason) if !self.services.is_empty() => {
                self.shared.translator.note_dropped(headers, reason, now);
            }
            _ => {}
        }
        let whole = &packet[..usize::from(headers.total_len)];
        if !self.defer(snapshot, verdict, (vnet, &[IoSlice::new(whole)]), segments, now) {
            self.carry(snapshot, held, (whole, headers, &vnet, segments), verdict, now);
        }
        if headers.fragment.is_some() {
            release(held);
            self.release_fragments(snapshot, now);
        }
    }

    /// Does what a verdict says with a packet or super-packet from the TUN.
    pub(super) fn carry<'s>(
        &mut self,
        snapshot: &'s Snapshot,
        held: &mut Option<LockedPeer<'s>>,
        (packet, headers, vnet, segments): (&[u8], &Headers, &VnetHeader, u32),
        verdict: Verdict,
        now: Instant,
    ) {
        match verdict {
            Verdict::Forward(peer) => {
                let Some(held) = hold(&self.shared.lock_waits, held, snapshot, peer) else { return };
                let mtu = inner_mtu(snapshot, peer);
                let outgoing = match (vnet.gso, Segments::new(packet, headers, vnet)) {
                    (GsoKind::None, _) | (_, Err(_)) => Outgoing::Packet(packet),
                    (_, Ok(segments)) => Outgoing::Segments(segments),
                };
                self.transmitter.send_to(held, &outgoing, headers.tos, mtu, now);
            }
            Verdict::ForwardFragmented(peer, mtu) => {
                if segments > 1 {
                    self.forward_segments_fragmented(snapshot, held, packet, headers, vnet, (peer, mtu), now);
                } else {
                    self.forward_fragmented(snapshot, held, packet, headers, (peer, mtu), now);
                }
            }
            // Same host, or to the outside: back to the kernel.
            Verdict::Deliver => self.write_device(vnet, &[IoSlice::new(packet)]),
            Verdict::DropWithReply(_) => {
                let reply = std::mem::take(&mut self.reply);
                self.write_device(&VnetHeader::default(), &[IoSlice::new(reply.packet())]);
                self.reply = reply;
            }
            Verdict::Wait(address) => self.keep_outbound(snapshot, address, packet, *vnet, segments, now),
            Verdict::Drop(_) | Verdict::Held => {}
        }
    }

    /// Decides a packet while somebody captures.
    #[cold]
    fn decide_captured(
        &mut self,
        snapshot: &Snapshot,
        question: &Question<'_>,
        packet: &mut [u8],
        now: Instant,
    ) -> Verdict {
        let tables = &snapshot.tables;
        let (verdict, notes) = self.engine.explained(tables, question, packet, now, &mut self.reply);
        self.shared.captures.record(&Observation {
            origin: question.origin,
            verdict,
            notes: &notes,
            revision: tables.revision,
            headers: Some(question.headers),
            parts: &[packet],
        });
        verdict
    }

    /// Whether the packet is a datagram of our own underlay socket: sent from our port with our overlay address, as the
    /// kernel does when the rule that keeps marked sockets out of the overlay is gone.
    fn is_own_datagram(&self, snapshot: &Snapshot, headers: &Headers) -> bool {
        matches!(headers.transport, Transport::Udp(udp) if udp.src_port == self.listen_port)
            && snapshot.tables.local.host.contains(&headers.src)
    }

    fn forward_fragmented<'s>(
        &mut self,
        snapshot: &'s Snapshot,
        held: &mut Option<LockedPeer<'s>>,
        packet: &[u8],
        headers: &Headers,
        (peer, mtu): (PeerIndex, overlay_wire::Mtu),
        now: Instant,
    ) {
        let Some(held) = hold(&self.shared.lock_waits, held, snapshot, peer) else { return };
        let mut buffer = std::mem::take(&mut self.fragment_buffer);
        let transmitter = &mut self.transmitter;
        let split = fragment::split(packet, headers, mtu, &mut buffer, |piece| {
            transmitter.send_to(held, &Outgoing::Packet(piece), headers.tos, usize::from(mtu.get()), now);
        });
        if split.is_err() {
            self.shared.counters.add(PathDrop::Offload, 1);
        }
        self.fragment_buffer = buffer;
    }

    /// A super-packet whose segments are larger than the peer takes and may be fragmented: cut, then fragment each.
    #[expect(clippy::too_many_arguments, reason = "one call site, all of them borrowed from it")]
    fn forward_segments_fragmented<'s>(
        &mut self,
        snapshot: &'s Snapshot,
        held: &mut Option<LockedPeer<'s>>,
        packet: &[u8],
        headers: &Headers,
        vnet: &VnetHeader,
        target: (PeerIndex, overlay_wire::Mtu),
        now: Instant,
    ) {
        let Ok(segments) = Segments::new(packet, headers, vnet) else { return };
        let mut piece = vec![0; segments.segment_len()];
        for i in 0..segments.count() {
            let len = segments.emit(i, &mut piece);
            if let Ok(headers) = Headers::parse(&piece[..len]) {
                self.forward_fragmented(snapshot, held, &piece[..len], &headers, target, now);
            }
        }
    }

    /// Sends fragments that the engine held until their first one passed.
    pub(super) fn release_fragments(&mut self, snapshot: &Snapshot, now: Instant) {
        let mut released: Vec<Released> = Vec::new();
        self.engine.take_released(&snapshot.tables, now, &mut released);
        let mut held = None;
        for mut fragment in released {
            let Ok(headers) = Headers::parse(&fragment.packet) else { continue };
            let plain = VnetHeader::default();
            if fragment.verdict == Verdict::Deliver
                && !self.translate_reply(snapshot, &headers, &mut fragment.packet, &plain, now)
            {
                continue;
            }
            match fragment.verdict {
                Verdict::Forward(peer) => {
                    if let Some(held) = hold(&self.shared.lock_waits, &mut held, snapshot, peer) {
                        let mtu = inner_mtu(snapshot, peer);
                        self.transmitter.send_to(held, &Outgoing::Packet(&fragment.packet), headers.tos, mtu, now);
                    }
                }
                Verdict::ForwardFragmented(peer, mtu) => {
                    self.forward_fragmented(snapshot, &mut held, &fragment.packet, &headers, (peer, mtu), now);
                }
                Verdict::Deliver => {
                    self.write_device(&VnetHeader::default(), &[IoSlice::new(&fragment.packet)]);
                }
                Verdict::Held | Verdict::Wait(_) | Verdict::Drop(_) | Verdict::DropWithReply(_) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests;
