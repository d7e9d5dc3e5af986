//! From the TUN to the peers: read, parse once, decide once, cut, encapsulate.

use std::io;
use std::time::Instant;

use overlay_dataplane::{DropReason, PacketOrigin};
use overlay_wire::offload::coalesce::is_damaged;
use overlay_wire::offload::{GsoKind, Segments, VnetHeader, complete_checksum};
use overlay_wire::packet::{Headers, Transport};

use super::context::BatchContext;
use super::packet::{Segmentation, SuperPacket};
use super::{ENOUGH_BYTES, MAX_PACKET, READS, Worker};
use crate::counters::PathDrop;
use crate::device;
use crate::shared::WorkerEvent;
use crate::snapshot::Snapshot;

/// The result of one read from the device.
pub(super) enum DeviceRead {
    /// A packet or super-packet, and its length.
    Packet(VnetHeader, usize),
    /// One that cannot be used; it is counted.
    Unusable,
    /// None is left, or the device is gone.
    Nothing,
}

impl Worker {
    /// Reads once into the front of a buffer of at least [`MAX_PACKET`] bytes.
    pub(super) fn read_one(&mut self, buffer: &mut [u8]) -> DeviceRead {
        let Some(queue) = &self.queue else { return DeviceRead::Nothing };
        match queue.read(&mut buffer[..MAX_PACKET]) {
            Ok((vnet, len)) => DeviceRead::Packet(vnet, len),
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.shared.counters.add(PathDrop::Offload, 1);
                DeviceRead::Unusable
            }
            Err(error) => {
                if device::vanished(&error) {
                    self.device_lost();
                }
                self.has_read_all = true;
                DeviceRead::Nothing
            }
        }
    }

    /// Reads and sends at most one batch. Returns how many packets or super-packets were read.
    pub(super) fn read_device(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let mut buffer = std::mem::take(&mut self.read_buffer);
        let mut context = BatchContext::new(snapshot, now);
        let (mut count, mut bytes) = (0, 0);
        while count < READS && bytes < ENOUGH_BYTES {
            match self.read_one(&mut buffer) {
                DeviceRead::Packet(vnet, len) => {
                    bytes += len;
                    self.outbound(&mut context, &mut buffer[..len], vnet);
                }
                DeviceRead::Unusable => {}
                DeviceRead::Nothing => break,
            }
            count += 1;
        }
        self.read_buffer = buffer;
        count
    }

    /// Handles a packet that the daemon made as if it had been read from the device.
    pub(super) fn inject(&mut self, snapshot: &Snapshot, packet: &mut [u8], now: Instant) {
        let mut context = BatchContext::new(snapshot, now);
        context.may_leave_main_session = false;
        self.send_for_client(&mut context, packet, VnetHeader::default());
    }

    /// Takes a packet through all stages that did not come from the device, and so may have a spoke's source.
    pub(super) fn send_for_client(&mut self, context: &mut BatchContext<'_>, bytes: &mut [u8], vnet: VnetHeader) {
        match Headers::parse(bytes) {
            Ok(headers) => self.translate_and_decide(context, bytes, &headers, vnet),
            Err(error) => _ = self.engine.malformed(&error),
        }
    }

    /// Takes one packet or super-packet from the device through all stages.
    pub(super) fn outbound(&mut self, context: &mut BatchContext<'_>, bytes: &mut [u8], vnet: VnetHeader) {
        let headers = match Headers::parse(bytes) {
            Ok(headers) => headers,
            Err(error) => {
                let verdict = self.engine.malformed(&error);
                return self.capture_malformed(context, bytes, verdict);
            }
        };
        if self.is_own_datagram(context.snapshot, &headers) {
            self.shared.counters.add(PathDrop::Loop, 1);
            let _ = self.shared.events.try_send(WorkerEvent::Loop);
            return;
        }
        if context.snapshot.tables.spoke(headers.src).is_some() {
            self.engine.count_drop(DropReason::SpoofedSource, 1);
            return self.engine.note_drop(&headers, DropReason::SpoofedSource, context.now);
        }
        self.translate_and_decide(context, bytes, &headers, vnet);
    }

    fn translate_and_decide(
        &mut self,
        context: &mut BatchContext<'_>,
        bytes: &mut [u8],
        headers: &Headers,
        vnet: VnetHeader,
    ) {
        let Some(segmentation) = self.check_offload(bytes, headers, &vnet) else { return };
        let translated;
        let mut packet = SuperPacket::contiguous(PacketOrigin::Tun, bytes, headers, segmentation);
        if self.services.may_translate() {
            let Some(headers) = self.translate_outbound(context, &mut packet) else { return };
            translated = headers;
            packet.headers = &translated;
        }
        let verdict = self.decide(context, &mut packet);
        self.carry_out(context, &mut packet, verdict);
    }

    /// Works out how a packet from the device is segmented, and completes the checksum of a single packet. Returns `None` and counts
    /// the drop if the packet is unusable.
    ///
    /// A container may have written `vnet`, so the result has a new device header, made from the packet's own headers.
    #[inline]
    pub(super) fn check_offload(
        &mut self,
        packet: &mut [u8],
        headers: &Headers,
        vnet: &VnetHeader,
    ) -> Option<Segmentation> {
        if vnet.gso != GsoKind::None {
            let Ok(segments) = Segments::new(&*packet, headers, vnet) else {
                self.shared.counters.add(PathDrop::Offload, 1);
                return None;
            };
            let vnet = VnetHeader { needs_checksum: vnet.needs_checksum, ..segments.whole().1 };
            return Some(Segmentation { vnet, segment_len: segments.segment_len(), segments: segments.count() as u32 });
        }
        if vnet.needs_checksum && complete_checksum(packet, headers, vnet).is_err() {
            self.engine.count_drop(DropReason::Malformed, 1);
            return None;
        }
        // The kernel vouches for packets that it joined or whose checksum it left to us; the others are verified.
        if !vnet.needs_checksum && is_damaged(packet, headers) {
            self.shared.counters.add(PathDrop::Checksum, 1);
            return None;
        }
        Some(Segmentation::single(headers))
    }

    /// Whether the packet is a datagram of our own underlay socket: sent from our port with our overlay address, as the
    /// kernel does when the rule that keeps marked sockets out of the overlay is gone.
    fn is_own_datagram(&self, snapshot: &Snapshot, headers: &Headers) -> bool {
        matches!(headers.transport, Transport::Udp(udp) if udp.src_port == self.listen_port)
            && snapshot.tables.local.host.contains(&headers.src)
    }
}

#[cfg(test)]
mod tests;
