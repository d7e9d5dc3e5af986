//! Writes to the TUN device: super-packets go whole if the kernel accepts them, and in segments otherwise.
//! A *super-packet* is several segments of one flow behind one header (GSO).

use std::io::{self, IoSlice};
use std::time::Instant;

use overlay_wire::offload::coalesce::CoalesceMode;
use overlay_wire::offload::{GsoKind, Segments, VnetHeader};
use overlay_wire::packet::Headers;

use super::Worker;
use super::context::BatchContext;
use super::packet::{MAX_PARTS, SuperPacket};
use crate::counters::PathDrop;
use crate::device;

/// The device header and the parts of a super-packet.
const PARTS: usize = 1 + MAX_PARTS;
/// Every kernel accepts a super-packet of this many UDP datagrams (`UDP_MAX_SEGMENTS`). Refusing a longer one is not a
/// fault.
const GUARANTEED_DATAGRAMS: usize = 64;

impl Worker {
    /// Chooses which kinds of super-packet may be written whole in this iteration.
    #[inline]
    pub(super) fn choose_coalesce_mode(&mut self, now: Instant) {
        let offered = self.queue.as_ref().map_or(CoalesceMode::Off, |queue| queue.joining());
        self.joining = self.shared.offload_faults.allow(offered, || self.shared.millis(now));
    }

    /// Writes an accepted packet to its receiver on this host, straight from where its parts lie.
    #[inline]
    pub(super) fn deliver(&mut self, context: &mut BatchContext<'_>, packet: &SuperPacket<'_>) {
        let vnet = &packet.segmentation.vnet;
        if packet.is_contiguous() {
            return self.write_local(context, vnet, &[IoSlice::new(packet.head())]);
        }
        let mut parts = [IoSlice::new(&[]); MAX_PARTS];
        let mut count = 0;
        for (slot, part) in parts.iter_mut().zip(packet.parts()) {
            *slot = IoSlice::new(part);
            count += 1;
        }
        self.write_local(context, vnet, &parts[..count]);
    }

    /// Writes one packet or super-packet to the device; drops and counts when it is down or gone.
    pub(super) fn write_device(&mut self, header: &VnetHeader, packet: &[IoSlice<'_>]) {
        let is_accepted_whole = match header.gso {
            GsoKind::None => true,
            GsoKind::Udp => self.joining == CoalesceMode::TcpAndUdp,
            GsoKind::TcpV4 | GsoKind::TcpV6 => self.joining != CoalesceMode::Off,
        };
        if !is_accepted_whole {
            self.write_segments(header, packet);
        } else if let Err(error) = self.write_whole(header, packet) {
            self.handle_write_error(header, packet, &error);
        }
    }

    #[inline]
    fn write_whole(&self, header: &VnetHeader, packet: &[IoSlice<'_>]) -> io::Result<()> {
        let Some(queue) = &self.queue else { return Err(io::ErrorKind::NotConnected.into()) };
        let bytes = header.emit();
        if let [whole] = packet {
            return queue.write(&[IoSlice::new(&bytes), *whole]);
        }

        let mut parts = [IoSlice::new(&[]); PARTS];
        parts[0] = IoSlice::new(&bytes);
        let count = packet.len().min(PARTS - 1);
        parts[1..=count].copy_from_slice(&packet[..count]);
        queue.write(&parts[..=count])
    }

    /// Some kernels advertise super-packets and then reject certain ones as invalid. Nothing is lost: the segments are
    /// written one by one.
    #[cold]
    fn handle_write_error(&mut self, header: &VnetHeader, packet: &[IoSlice<'_>], error: &io::Error) {
        let segments = header.segments(packet.iter().map(|part| part.len()).sum());
        if header.gso != GsoKind::None && error.raw_os_error() == Some(libc::EINVAL) {
            let is_fault = header.gso != GsoKind::Udp || segments <= GUARANTEED_DATAGRAMS;
            if self.write_segments(header, packet) && is_fault {
                self.shared.offload_faults.refused.note(self.shared.millis(Instant::now()));
                self.joining = CoalesceMode::Off;
            }
            return;
        }
        self.shared.counters.add(PathDrop::Device, segments as u64);
        if device::vanished(error) {
            self.device_lost();
        }
    }

    /// Cuts a super-packet and writes its segments. Returns whether the device took them all.
    fn write_segments(&mut self, header: &VnetHeader, packet: &[IoSlice<'_>]) -> bool {
        let (mut gathered, mut buffer) = (std::mem::take(&mut self.gathered), std::mem::take(&mut self.segment_buffer));
        gathered.clear();
        packet.iter().for_each(|part| gathered.extend_from_slice(part));
        let headers = Headers::parse(&gathered).ok();
        let segments = headers.and_then(|headers| Segments::new(&gathered, &headers, header).ok());
        let mut has_taken_all = segments.is_some();
        match segments {
            Some(segments) => {
                buffer.resize(segments.segment_len(), 0);
                for index in 0..segments.count() {
                    let len = segments.emit(index, &mut buffer);
                    let (plain, segment) = (VnetHeader::default(), [IoSlice::new(&buffer[..len])]);
                    if let Err(error) = self.write_whole(&plain, &segment) {
                        has_taken_all = false;
                        self.handle_write_error(&plain, &segment, &error);
                    }
                }
            }
            None => self.shared.counters.add(PathDrop::Offload, 1),
        }
        (self.gathered, self.segment_buffer) = (gathered, buffer);
        has_taken_all
    }
}
