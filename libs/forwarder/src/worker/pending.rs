//! Packets that wait for the labels of an address. The worker requests the labels, and decides again when the tables change.

use std::net::IpAddr;
use std::sync::atomic::Ordering;
use std::time::Instant;

use overlay_dataplane::{DropReason, PacketOrigin, Verdict};
use overlay_wire::PeerIndex;
use overlay_wire::offload::VnetHeader;
use overlay_wire::packet::Headers;

use super::Worker;
use super::context::BatchContext;
use super::packet::{Segmentation, SuperPacket};
use crate::shared::WorkerEvent;
use crate::sibling::{FROM_DEVICE, SiblingMessage, SiblingMessageKind};
use crate::snapshot::Snapshot;

/// A copy of a packet or super-packet that waits for labels.
#[derive(Debug)]
pub(super) struct PendingPacket {
    origin: PacketOrigin,
    headers: Headers,
    segmentation: Segmentation,
    bytes: Vec<u8>,
}

impl PendingPacket {
    fn copy_of(packet: &mut SuperPacket<'_>) -> Self {
        packet.finish();
        let mut bytes = Vec::with_capacity(packet.headers.total_len.into());
        packet.parts().for_each(|part| bytes.extend_from_slice(part));
        Self { origin: packet.origin, headers: *packet.headers, segmentation: packet.segmentation, bytes }
    }

    fn as_super_packet(&mut self) -> SuperPacket<'_> {
        SuperPacket::contiguous(self.origin, &mut self.bytes, &self.headers, self.segmentation)
    }

    /// The form for a successor: the device header, the length and the number of segments (2 bytes each), and the packet.
    fn emit(&self) -> Vec<u8> {
        let Segmentation { vnet, segment_len, segments } = self.segmentation;
        [&vnet.emit()[..], &(segment_len as u16).to_be_bytes(), &(segments as u16).to_be_bytes(), &self.bytes].concat()
    }

    fn parse(origin: PacketOrigin, mut description: Vec<u8>) -> Option<Self> {
        let vnet = VnetHeader::parse(&description).ok()?;
        let [a, b, c, d] = *description.get(VnetHeader::LEN..)?.first_chunk()?;
        let (segment_len, segments) = (u16::from_be_bytes([a, b]).into(), u16::from_be_bytes([c, d]).into());
        let bytes = description.split_off(VnetHeader::LEN + 4);
        let headers = Headers::parse(&bytes).ok()?;
        Some(Self { origin, headers, segmentation: Segmentation { vnet, segment_len, segments }, bytes })
    }
}

impl Worker {
    /// Queues a packet until the labels of `address` arrive. If the queue is full, the packet is denied, and not copied first.
    #[cold]
    pub(super) fn wait_for_labels(
        &mut self,
        context: &BatchContext<'_>,
        packet: &mut SuperPacket<'_>,
        address: IpAddr,
    ) {
        if self.pending.has_room(address, packet.headers.total_len.into(), context.now) {
            self.insert_pending(context, PendingPacket::copy_of(packet), address);
        } else {
            self.deny(context, packet);
        }
    }

    /// Decides pending packets again if the tables have changed, and denies those that have timed out.
    #[cold]
    pub(super) fn retry_pending(&mut self, snapshot: &Snapshot, now: Instant) {
        if self.pending_revision != snapshot.tables.revision {
            self.pending_revision = snapshot.tables.revision;
            for pending in self.pending.take() {
                self.decide_again(&mut BatchContext::new(snapshot, now), pending);
            }
            self.pending.prune(now);
            self.blocked |= self.transmitter.flush();
        }
        for mut pending in self.pending.expire(now) {
            self.deny(&BatchContext::new(snapshot, now), &mut pending.as_super_packet());
        }
        self.request_labels(now);
        self.publish_pending_flag();
    }

    /// Leaves the pending packets to the successor.
    pub(super) fn pass_pending_on(&mut self, snapshot: &Snapshot) {
        let Some(sibling) = self.shared.sibling.load_full() else { return };
        for pending in self.pending.take() {
            let receiver = match pending.origin {
                PacketOrigin::Peer(index) => snapshot.peer(index).map(|path| path.peer.receiver),
                PacketOrigin::Tun => Some(FROM_DEVICE),
            };
            if let Some(receiver) = receiver {
                sibling.send(SiblingMessage {
                    content: SiblingMessageKind::Pending,
                    tos: 0,
                    receiver,
                    bytes: &pending.emit(),
                });
            }
        }
    }

    /// Decides a packet that was pending in the predecessor.
    pub(super) fn take_pending_over(&mut self, peer: Option<PeerIndex>, description: Vec<u8>) {
        if let Some(pending) = PendingPacket::parse(peer.map_or(PacketOrigin::Tun, PacketOrigin::Peer), description) {
            let snapshot = self.shared.snapshot.load();
            self.decide_again(&mut BatchContext::new(&snapshot, Instant::now()), pending);
            self.blocked = self.transmitter.flush();
        }
    }

    /// Reports which containers opened flows to peers. The engine collects them only if the policy uses labels.
    pub(super) fn report_new_flows(&mut self) {
        let pairs = self.engine.take_introductions();
        if !pairs.is_empty() {
            let _ = self.shared.events.try_send(WorkerEvent::FlowsBegan(pairs));
        }
    }

    /// A packet to a service was translated before it was queued. Translating it again would mistake it for a direct connection to
    /// the instance, so it starts at the filter.
    fn decide_again(&mut self, context: &mut BatchContext<'_>, mut pending: PendingPacket) {
        let PendingPacket { origin, headers, segmentation, bytes } = &mut pending;
        if *origin == PacketOrigin::Tun && self.check_offload(bytes, headers, &segmentation.vnet).is_none() {
            return;
        }
        let mut packet = pending.as_super_packet();
        match self.decide(context, &mut packet) {
            // The packet is a copy already and need not be copied again.
            Verdict::PendingLabels(address) => self.insert_pending(context, pending, address),
            verdict => self.carry_out(context, &mut packet, verdict),
        }
    }

    fn insert_pending(&mut self, context: &BatchContext<'_>, pending: PendingPacket, address: IpAddr) {
        let len = pending.bytes.len();
        if let Err(mut refused) = self.pending.insert(address, pending, len, context.now) {
            self.deny(context, &mut refused.as_super_packet());
        }
        self.publish_pending_flag();
        self.request_labels(context.now);
    }

    /// Drops a packet that cannot wait any longer for its labels.
    fn deny(&mut self, context: &BatchContext<'_>, packet: &mut SuperPacket<'_>) {
        self.engine.count_unknown_labels(packet.segmentation.segments);
        self.engine.note_drop(packet.headers, DropReason::IdentityUnknown, context.now);
        self.report_drop_to_services(context, packet, DropReason::IdentityUnknown);
        self.capture_drop(context, packet, DropReason::IdentityUnknown);
    }

    fn request_labels(&mut self, now: Instant) {
        let addresses = self.pending.poll_requests(now);
        if !addresses.is_empty() {
            // If the channel is full, the request is repeated a second later.
            let _ = self.shared.events.try_send(WorkerEvent::LabelsWanted(addresses));
        }
    }

    /// Lets the director see whether this worker has pending packets.
    fn publish_pending_flag(&self) {
        let bit = 1 << self.index.0;
        if self.pending.is_empty() {
            self.shared.waits_for_labels.fetch_and(!bit, Ordering::Relaxed);
        } else {
            self.shared.waits_for_labels.fetch_or(bit, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
pub(super) mod tests;
