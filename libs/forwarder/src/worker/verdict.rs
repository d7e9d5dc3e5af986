//! Getting the verdict on a packet and carrying it out.
//!
//! Packets from the device, from peers and from the pending queue all pass [`Worker::decide`] and [`Worker::carry_out`]. Only
//! [`Worker::resolve`] says what each verdict does.
//!
//! A decision leaves its delay in the engine and its reply in the worker's buffer. The next decision overwrites both, so each
//! verdict must be carried out before another packet is decided.

use std::io::IoSlice;

use overlay_dataplane::{DropReason, PacketOrigin, PacketQuery, TraceNotes, Verdict};
use overlay_wire::offload::{GsoKind, Segments, VnetHeader};
use overlay_wire::packet::Headers;
use overlay_wire::{Mtu, PeerIndex, fragment};

use super::context::BatchContext;
use super::packet::{MAX_PARTS, Segmentation, SuperPacket};
use super::transmit::{InnerInfo, OutgoingPackets};
use super::{Worker, inner_mtu};
use crate::capture::ObservedPacket;
use crate::counters::PathDrop;

/// The destination of an accepted packet.
#[derive(Clone, Copy, Debug)]
pub(super) enum NextHop {
    /// A receiver on this host: the TUN device, or a spoke's tunnel.
    Device,
    /// A peer. The packet is fragmented first if `fragment_to` is given.
    Peer { peer: PeerIndex, fragment_to: Option<Mtu> },
}

impl Worker {
    /// Asks the engine for the verdict on a packet.
    #[inline]
    pub(super) fn decide(&mut self, context: &BatchContext<'_>, packet: &mut SuperPacket<'_>) -> Verdict {
        if self.shared.captures.is_active() {
            return self.decide_and_capture(context, packet);
        }

        let tables = &context.snapshot.tables;
        let headers = packet.headers;
        let reply = &mut self.reply;
        let Segmentation { segment_len, segments, .. } = packet.segmentation;
        match packet.origin {
            PacketOrigin::Tun => {
                self.engine.outbound(tables, headers, packet.head_mut(), segment_len, segments, context.now, reply)
            }
            PacketOrigin::Peer(peer) => {
                self.engine.inbound(tables, peer, headers, packet.head_mut(), segments, context.now, reply)
            }
        }
    }

    /// Carries out the verdict on the packet that was decided last.
    #[inline]
    pub(super) fn carry_out(&mut self, context: &mut BatchContext<'_>, packet: &mut SuperPacket<'_>, verdict: Verdict) {
        packet.trim_padding();
        self.watch.polling.handle_packet(packet.segmentation.segments);
        self.load.handle_packet(packet.headers.total_len, packet.segmentation.segments);

        if let Some(hop) = self.resolve(context, packet, verdict) {
            if self.must_defer(packet.head(), context.now) {
                self.defer(context, packet, hop);
            } else {
                self.send(context, packet, hop);
            }
        }

        // Later fragments of the same datagram may have been waiting for this one.
        if packet.headers.fragment.is_some() {
            self.release_fragments(context);
        }
    }

    /// Does everything that a verdict asks for except sending the packet. Returns the next hop if the packet is to be sent.
    #[inline]
    fn resolve(
        &mut self,
        context: &mut BatchContext<'_>,
        packet: &mut SuperPacket<'_>,
        verdict: Verdict,
    ) -> Option<NextHop> {
        if let Verdict::Drop(reason) | Verdict::DropWithReply(reason) = verdict {
            self.shared.pod_drops.count(&context.snapshot.tables, packet.headers, reason, packet.segmentation.segments);
            self.engine.note_drop(packet.headers, reason, context.now);
        }

        match verdict {
            // A peer's packet is never forwarded to another. Only spokes send through this host, and theirs count as the TUN's.
            Verdict::Forward(_) | Verdict::ForwardFragmented(..) if packet.origin != PacketOrigin::Tun => None,
            Verdict::Forward(peer) => Some(NextHop::Peer { peer, fragment_to: None }),
            Verdict::ForwardFragmented(peer, mtu) => Some(NextHop::Peer { peer, fragment_to: Some(mtu) }),
            Verdict::Deliver => {
                packet.finish();
                self.learn_names(context, packet);
                let is_for_device = self.translate_reply(context, packet);
                is_for_device.then_some(NextHop::Device)
            }
            // Just after a restart, the owner may not be known yet. An "unreachable" reply would end a connection attempt that
            // succeeds when it is repeated, so the drop is silent.
            Verdict::DropWithReply(reason @ DropReason::NoOwner) if context.now < self.shared.relearns_until => {
                self.report_drop_to_services(context, packet, reason);
                None
            }
            Verdict::DropWithReply(_) => {
                self.send_reply(context, packet.origin);
                None
            }
            Verdict::Drop(reason) => {
                self.report_drop_to_services(context, packet, reason);
                None
            }
            Verdict::PendingLabels(address) => {
                self.wait_for_labels(context, packet, address);
                None
            }
            // The engine has a copy of the fragment.
            Verdict::PendingFragment => None,
        }
    }

    #[inline]
    fn send(&mut self, context: &mut BatchContext<'_>, packet: &mut SuperPacket<'_>, hop: NextHop) {
        match hop {
            NextHop::Device => self.deliver(context, packet),
            NextHop::Peer { peer, fragment_to } => self.forward(context, packet, peer, fragment_to),
        }
    }

    /// Sends the fragments whose first fragment has passed. They are never deferred: the engine has already charged them to the
    /// rate limits.
    fn release_fragments(&mut self, context: &mut BatchContext<'_>) {
        let mut released = Vec::new();
        context.unlock_peer();
        self.engine.take_released(&context.snapshot.tables, context.now, &mut released);

        for mut fragment in released {
            let Ok(headers) = Headers::parse(&fragment.packet) else { continue };
            let single = Segmentation::single(&headers);
            let mut packet = SuperPacket::contiguous(fragment.origin, &mut fragment.packet, &headers, single);
            if let Some(hop) = self.resolve(context, &mut packet, fragment.verdict) {
                self.send(context, &mut packet, hop);
            }
        }
        context.unlock_peer();
    }

    /// Sends the engine's reply back to where the dropped packet came from.
    pub(super) fn send_reply(&mut self, context: &mut BatchContext<'_>, origin: PacketOrigin) {
        match origin {
            PacketOrigin::Tun => {
                self.translate_own_reply(context);
                self.write_reply(context);
            }
            PacketOrigin::Peer(peer) => {
                let mtu = inner_mtu(context.snapshot, peer);
                let reply = OutgoingPackets::Packet(self.reply.packet());
                self.transmitter.send_to(context, peer, reply, InnerInfo::own(mtu));
                // The rest of an inbound batch goes to the device and does not need the lock.
                context.unlock_peer();
            }
        }
    }

    /// Writes the engine's reply to its receiver on this host, without translating it.
    pub(super) fn write_reply(&mut self, context: &mut BatchContext<'_>) {
        let reply = std::mem::take(&mut self.reply);
        self.write_local(context, &VnetHeader::default(), &[IoSlice::new(reply.packet())]);
        self.reply = reply;
    }

    /// Encapsulates a contiguous packet to a peer, in fragments if `fragment_to` is given. A super-packet's bytes are overwritten.
    #[inline]
    pub(super) fn forward(
        &mut self,
        context: &mut BatchContext<'_>,
        packet: &mut SuperPacket<'_>,
        peer: PeerIndex,
        fragment_to: Option<Mtu>,
    ) {
        if let Some(mtu) = fragment_to {
            return self.forward_fragmented(context, packet, peer, mtu);
        }

        let headers = packet.headers;
        let vnet = packet.segmentation.vnet;
        let mtu = inner_mtu(context.snapshot, peer);
        let outgoing = match vnet.gso {
            GsoKind::None => OutgoingPackets::Packet(packet.head()),
            _ => match Segments::new(packet.head_mut(), headers, &vnet) {
                Ok(segments) => OutgoingPackets::Segments(segments),
                Err(_) => return self.shared.counters.add(PathDrop::Offload, 1),
            },
        };
        self.transmitter.send_to(context, peer, outgoing, InnerInfo::of(headers, mtu));
    }

    /// Fragments a packet for a peer. A super-packet is first cut into its segments.
    fn forward_fragmented(
        &mut self,
        context: &mut BatchContext<'_>,
        packet: &SuperPacket<'_>,
        peer: PeerIndex,
        mtu: Mtu,
    ) {
        if packet.segmentation.segments <= 1 {
            return self.send_fragments(context, packet.head(), packet.headers, peer, mtu);
        }

        let Ok(segments) = Segments::new(packet.head(), packet.headers, &packet.segmentation.vnet) else {
            return self.shared.counters.add(PathDrop::Offload, 1);
        };
        let mut segment = vec![0; segments.segment_len()];
        for i in 0..segments.count() {
            let len = segments.emit(i, &mut segment);
            match Headers::parse(&segment[..len]) {
                Ok(headers) => self.send_fragments(context, &segment[..len], &headers, peer, mtu),
                Err(_) => self.shared.counters.add(PathDrop::Offload, 1),
            }
        }
    }

    /// Splits a single packet into fragments that fit `mtu`, and encapsulates each.
    #[inline]
    fn send_fragments(
        &mut self,
        context: &mut BatchContext<'_>,
        packet: &[u8],
        headers: &Headers,
        peer: PeerIndex,
        mtu: Mtu,
    ) {
        let split = fragment::split(packet, headers, mtu, &mut self.fragment_buffer, |fragment| {
            let inner = InnerInfo::of(headers, mtu.get().into());
            self.transmitter.send_to(context, peer, OutgoingPackets::Packet(fragment), inner);
        });
        if split.is_err() {
            self.shared.counters.add(PathDrop::Offload, 1);
        }
    }

    /// Decides a packet while a capture runs, with notes on how it was decided.
    #[cold]
    fn decide_and_capture(&mut self, context: &BatchContext<'_>, packet: &mut SuperPacket<'_>) -> Verdict {
        let Segmentation { segment_len, segments, .. } = packet.segmentation;
        let query = PacketQuery { origin: packet.origin, headers: packet.headers, segment_len, segments };
        let tables = &context.snapshot.tables;
        let (verdict, notes) = self.engine.explained(tables, &query, packet.head_mut(), context.now, &mut self.reply);
        self.capture(context, packet, verdict, &notes);
        verdict
    }

    /// Passes a packet to the running captures when it is dropped outside the engine, and so has no notes.
    #[inline]
    pub(super) fn capture_drop(&self, context: &BatchContext<'_>, packet: &mut SuperPacket<'_>, reason: DropReason) {
        if self.shared.captures.is_active() {
            self.capture(context, packet, Verdict::Drop(reason), &TraceNotes::default());
        }
    }

    /// Passes a packet to the running captures. A joined one appears as a single packet.
    #[cold]
    fn capture(&self, context: &BatchContext<'_>, packet: &mut SuperPacket<'_>, verdict: Verdict, notes: &TraceNotes) {
        packet.finish();
        let mut parts = [&[][..]; MAX_PARTS];
        let mut count = 0;
        for (slot, part) in parts.iter_mut().zip(packet.parts()) {
            *slot = part;
            count += 1;
        }

        self.shared.captures.record(&ObservedPacket {
            origin: packet.origin,
            verdict,
            notes,
            revision: context.snapshot.tables.revision,
            rule_list: context.snapshot.tables.policy.list(),
            headers: Some(packet.headers),
            parts: &parts[..count],
        });
    }

    /// Passes a packet from the device to the running captures when its headers cannot be parsed.
    #[inline]
    pub(super) fn capture_malformed(&self, context: &BatchContext<'_>, bytes: &[u8], verdict: Verdict) {
        if self.shared.captures.is_active() {
            self.shared.captures.record(&ObservedPacket {
                origin: PacketOrigin::Tun,
                verdict,
                notes: &TraceNotes::default(),
                revision: context.snapshot.tables.revision,
                rule_list: context.snapshot.tables.policy.list(),
                headers: None,
                parts: &[bytes],
            });
        }
    }
}

#[cfg(test)]
mod tests;
