//! Packets that wait for the labels of an address: kept, asked for, and decided again when the tables have moved.

use std::io::IoSlice;
use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use overlay_dataplane::{DropReason, Notes, Origin, Verdict};
use overlay_wire::PeerIndex;
use overlay_wire::offload::VnetHeader;
use overlay_wire::offload::coalesce::Entry;
use overlay_wire::packet::Headers;

use super::transmit::{Outgoing, hold};
use super::{Worker, inner_mtu};
use crate::capture::Observation;
use crate::shared::WorkerEvent;
use crate::snapshot::Snapshot;

/// A packet or super-packet that waits.
#[derive(Debug)]
pub(super) struct PendingPacket {
    origin: Origin,
    vnet: VnetHeader,
    segments: u32,
    packet: Vec<u8>,
}

impl Worker {
    /// Keeps a packet read from the TUN.
    #[cold]
    pub(super) fn keep_outbound(
        &mut self,
        snapshot: &Snapshot,
        address: IpAddr,
        packet: &[u8],
        vnet: VnetHeader,
        segments: u32,
        now: Instant,
    ) {
        if !self.pending.has_room(address, packet.len(), now) {
            return self.deny(snapshot, Origin::Tun, segments, packet, now);
        }
        self.keep(
            snapshot,
            address,
            PendingPacket { origin: Origin::Tun, vnet, segments, packet: packet.to_vec() },
            now,
        );
    }

    /// Keeps a packet or super-packet from a peer.
    #[cold]
    pub(super) fn keep_inbound(
        &mut self,
        snapshot: &Snapshot,
        address: IpAddr,
        entry: &Entry,
        arena: &mut [u8],
        now: Instant,
    ) {
        let length = entry.headers.total_len.into();
        if !self.pending.has_room(address, length, now) && !self.shared.captures.is_active() {
            // Nobody looks at it, so it need not be put together.
            return self.engine.count_unknown_labels(entry.segments);
        }
        let vnet = entry.finish(arena);
        let mut packet = arena[entry.first()].to_vec();
        for (at, len) in entry.payloads() {
            packet.extend_from_slice(&arena[*at..at + len]);
        }
        let origin = Origin::Peer(PeerIndex(entry.tag));
        self.keep(snapshot, address, PendingPacket { origin, vnet, segments: entry.segments, packet }, now);
    }

    fn keep(&mut self, snapshot: &Snapshot, address: IpAddr, kept: PendingPacket, now: Instant) {
        let bytes = kept.packet.len();
        if let Err(kept) = self.pending.insert(address, kept, bytes, now) {
            self.deny(snapshot, kept.origin, kept.segments, &kept.packet, now);
        }
        self.publish_pending_flag();
        self.request_labels(now);
    }

    fn request_labels(&mut self, now: Instant) {
        let questions = self.pending.poll_requests(now);
        if !questions.is_empty() {
            // Asked again in a second if there is no room.
            let _ = self.shared.events.try_send(WorkerEvent::LabelsWanted(questions));
        }
    }

    /// Counts a packet that waited in vain.
    fn deny(&mut self, snapshot: &Snapshot, origin: Origin, segments: u32, packet: &[u8], now: Instant) {
        self.engine.count_unknown_labels(segments);
        if let (Origin::Tun, false, Ok(headers)) = (origin, self.services.is_empty(), Headers::parse(packet)) {
            self.shared.translator.note_dropped(&headers, DropReason::IdentityUnknown, now);
        }
        if self.shared.captures.is_active() {
            let headers = Headers::parse(packet).ok();
            self.shared.captures.record(&Observation {
                origin,
                verdict: Verdict::Drop(DropReason::IdentityUnknown),
                notes: &Notes::default(),
                revision: snapshot.tables.revision,
                headers: headers.as_ref(),
                parts: &[packet],
            });
        }
    }

    /// Decides again about packets that wait when the tables have moved, and denies those whose time is over.
    #[cold]
    pub(super) fn retry_pending(&mut self, snapshot: &Snapshot, now: Instant) {
        if self.pending_revision != snapshot.tables.revision {
            self.pending_revision = snapshot.tables.revision;
            for kept in self.pending.take() {
                match kept.origin {
                    Origin::Tun => self.send_kept(snapshot, kept, now),
                    Origin::Peer(peer) => self.deliver_kept(snapshot, peer, kept, now),
                }
            }
            self.pending.prune(now);
            self.blocked |= self.transmitter.flush();
        }
        for kept in self.pending.expire(now) {
            self.deny(snapshot, kept.origin, kept.segments, &kept.packet, now);
        }
        self.request_labels(now);
        self.publish_pending_flag();
    }

    /// Says whether packets wait here.
    fn publish_pending_flag(&self) {
        let bit = 1 << self.index.0;
        if self.pending.is_empty() {
            self.shared.waits_for_labels.fetch_and(!bit, Ordering::Relaxed);
        } else {
            self.shared.waits_for_labels.fetch_or(bit, Ordering::Relaxed);
        }
    }

    /// Decides again about a packet from the TUN. To an instance of a service it was led before it waited: doing that again would
    /// take it for another connection, whose answers come from the instance.
    fn send_kept(&mut self, snapshot: &Snapshot, kept: PendingPacket, now: Instant) {
        let PendingPacket { mut vnet, mut packet, .. } = kept;
        let Ok(headers) = Headers::parse(&packet) else { return };
        let Some(cut) = self.cut(&mut packet, &headers, &mut vnet) else { return };
        let mut held = None;
        self.decide(snapshot, &mut held, (packet.as_mut_slice(), &headers), vnet, cut, now);
    }

    /// Decides again about a packet from a peer.
    fn deliver_kept(&mut self, snapshot: &Snapshot, peer: PeerIndex, mut kept: PendingPacket, now: Instant) {
        let Ok(headers) = Headers::parse(&kept.packet) else { return };
        let segments = kept.segments;
        let verdict = if self.shared.captures.is_active() {
            self.decide_kept(snapshot, &headers, &mut kept, now)
        } else {
            self.engine.inbound(&snapshot.tables, peer, &headers, &mut kept.packet, segments, now, &mut self.reply)
        };
        match verdict {
            Verdict::Deliver => {
                if !self.translate_reply(snapshot, &headers, &mut kept.packet, &kept.vnet, now) {
                    return;
                }
                if self.defer(snapshot, verdict, (kept.vnet, &[IoSlice::new(&kept.packet)]), segments, now) {
                    return;
                }
                self.write_device(&kept.vnet, &[IoSlice::new(&kept.packet)]);
            }
            Verdict::DropWithReply(_) => {
                let reply = std::mem::take(&mut self.reply);
                let mut held = None;
                if let Some(held) = hold(&self.shared.lock_waits, &mut held, snapshot, peer) {
                    let mtu = inner_mtu(snapshot, peer);
                    self.transmitter.send_to(held, &Outgoing::Packet(reply.packet()), 0, mtu, now);
                }
                self.reply = reply;
            }
            Verdict::Wait(address) => self.keep(snapshot, address, kept, now),
            Verdict::Forward(_) | Verdict::ForwardFragmented(..) | Verdict::Held | Verdict::Drop(_) => {}
        }
    }

    fn decide_kept(
        &mut self,
        snapshot: &Snapshot,
        headers: &Headers,
        kept: &mut PendingPacket,
        now: Instant,
    ) -> Verdict {
        let (tables, origin) = (&snapshot.tables, kept.origin);
        let question = overlay_dataplane::Question { origin, headers, segment_len: 0, segments: kept.segments };
        let (verdict, notes) = self.engine.explained(tables, &question, &mut kept.packet, now, &mut self.reply);
        self.shared.captures.record(&Observation {
            origin,
            verdict,
            notes: &notes,
            revision: tables.revision,
            headers: Some(headers),
            parts: &[&kept.packet],
        });
        verdict
    }

    /// Tells which containers began flows to peers, where the policy speaks of labels.
    pub(super) fn report_introductions(&mut self) {
        let pairs = self.engine.take_introductions();
        if !pairs.is_empty() {
            let _ = self.shared.events.try_send(WorkerEvent::FlowsBegan(pairs));
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
