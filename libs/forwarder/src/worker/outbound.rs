//! The outbound path, from the TUN up to the verdict: read, parse, check the offloads, translate and decide.
//!
//! A super-packet passes each stage once, as a whole. A container may have written its virtio-net header, so that is checked
//! against the packet before anything relies on it.

use std::io;
use std::time::Instant;

use overlay_dataplane::{DropReason, PacketOrigin};
use overlay_wire::offload::coalesce::is_damaged;
use overlay_wire::offload::{GsoKind, Segments, VnetHeader, complete_checksum};
use overlay_wire::packet::{Headers, Transport};

use super::context::BatchContext;
use super::packet::{Segmentation, SuperPacket};
use super::{BATCH_BYTES, BATCH_PACKETS, MAX_PACKET, Worker};
use crate::counters::PathDrop;
use crate::device;
use crate::shared::WorkerEvent;
use crate::snapshot::Snapshot;

/// The result of one read from the device.
pub(super) enum DeviceRead {
    /// A packet or super-packet of `len` bytes, and its virtio-net header.
    Packet { vnet: VnetHeader, len: usize },
    /// A packet with an invalid virtio-net header. Its drop has been counted.
    Unusable,
    /// The device is empty or gone.
    Nothing,
}

impl Worker {
    /// Reads once into the front of a buffer of at least [`MAX_PACKET`] bytes.
    pub(super) fn read_one(&mut self, buffer: &mut [u8]) -> DeviceRead {
        let Some(queue) = &self.queue else { return DeviceRead::Nothing };
        match queue.read(&mut buffer[..MAX_PACKET]) {
            Ok((vnet, len)) => DeviceRead::Packet { vnet, len },
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                self.shared.counters.add(PathDrop::Offload, 1);
                DeviceRead::Unusable
            }
            Err(error) => {
                if device::vanished(&error) {
                    self.device_lost();
                }
                self.is_device_drained = true;
                DeviceRead::Nothing
            }
        }
    }

    /// Reads and sends at most one batch. Returns how many packets or super-packets were read.
    pub(super) fn read_device(&mut self, snapshot: &Snapshot, now: Instant) -> usize {
        let mut buffer = std::mem::take(&mut self.read_buffer);
        let mut context = BatchContext::new(snapshot, now);

        let mut count = 0;
        let mut bytes = 0;
        while count < BATCH_PACKETS && bytes < BATCH_BYTES {
            match self.read_one(&mut buffer) {
                DeviceRead::Packet { vnet, len } => {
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

    /// Sends a packet that the daemon has made, as if a local client had sent it.
    pub(super) fn inject(&mut self, snapshot: &Snapshot, packet: &mut [u8], now: Instant) {
        let mut context = BatchContext::new(snapshot, now);
        context.may_leave_main_session = false;
        self.send_for_client(&mut context, packet, VnetHeader::default());
    }

    /// Takes a packet from a spoke or from the daemon through all stages. Unlike one from the device, it may have a spoke's source.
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

        // A spoke's packets arrive through its tunnel, so one from the device is forged.
        if context.snapshot.tables.spoke(headers.src).is_some() {
            self.engine.count_drop(DropReason::SpoofedSource, 1);
            return self.engine.note_drop(&headers, DropReason::SpoofedSource, context.now);
        }

        self.translate_and_decide(context, bytes, &headers, vnet);
    }

    /// Runs the stages that follow parsing, and carries out the verdict.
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
            let (_, rebuilt) = segments.whole();
            let vnet = VnetHeader { needs_checksum: vnet.needs_checksum, ..rebuilt };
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

    /// Whether the packet comes from our own underlay socket: it has our port and our overlay address. The kernel routes such
    /// datagrams into the TUN if the rule that keeps marked sockets out of the overlay is gone.
    fn is_own_datagram(&self, snapshot: &Snapshot, headers: &Headers) -> bool {
        matches!(headers.transport, Transport::Udp(udp) if udp.src_port == self.listen_port)
            && snapshot.tables.local.host.contains(&headers.src)
    }
}

#[cfg(test)]
mod tests;
