//! The tunnels of [spokes](overlay_dataplane::Spoke), which take the place of the TUN for their addresses.
//!
//! A spoke's packet enters where a container's does, and one for a spoke leaves where it would be written to the TUN. Services, the
//! mesh and the filter therefore treat both alike, and each packet is decided once.

use std::io::IoSlice;
use std::net::IpAddr;

use overlay_dataplane::{DropReason, PacketOrigin, ReplyBuffer};
use overlay_wire::offload::{GsoKind, VnetHeader};
use overlay_wire::packet::{Headers, Transport};
use overlay_wire::{Mtu, PeerIndex, icmp, mss};

use super::Worker;
use super::context::BatchContext;
use super::packet::{Segmentation, SuperPacket};
use crate::counters::PathDrop;

/// Buffers to make super-packets contiguous. One from a spoke to a spoke needs both buffers at once.
#[derive(Debug, Default)]
pub(super) struct SpokeBuffers {
    received: Vec<u8>,
    sent: Vec<u8>,
}

impl Worker {
    /// Takes a packet through all stages, once its source is known to belong to the spoke that sent it.
    #[inline(never)]
    pub(super) fn receive_from_spoke(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        packet: &mut SuperPacket<'_>,
    ) {
        let Some(info) = context.snapshot.tables.peer(peer) else { return };
        // The filter passes an error about any flow that it tracks, whoever sends it.
        if matches!(packet.headers.transport, Transport::Icmp(icmp) if icmp.is_error) {
            let quote = icmp::QuotedPacket::parse(packet.head(), packet.headers);
            if quote.and_then(|quote| context.snapshot.tables.spoke(quote.dst)) != Some(peer) {
                return self.engine.count_drop(DropReason::IcmpUnrelated, 1);
            }
        }

        let mut bytes = std::mem::take(&mut self.spoke_buffers.received);
        packet.finish();
        gather(&mut bytes, packet.parts());

        mss::clamp(&mut bytes, packet.headers, mss::largest(info.tcp_mtu, packet.headers));
        self.send_for_client(context, &mut bytes, packet.segmentation.vnet);
        context.unlock_peer();
        self.spoke_buffers.received = bytes;
    }

    /// Hands an accepted packet to its receiver on this host: through a spoke's tunnel, or else through the TUN.
    #[inline]
    pub(super) fn write_local(&mut self, context: &mut BatchContext<'_>, vnet: &VnetHeader, packet: &[IoSlice<'_>]) {
        let tables = &context.snapshot.tables;
        // The translator may have changed the destination since the headers were parsed.
        if !tables.spokes.is_empty()
            && let Some(peer) = packet.first().and_then(|head| tables.spoke(destination(head)?))
        {
            let mut bytes = std::mem::take(&mut self.spoke_buffers.sent);
            gather(&mut bytes, packet.iter().map(|part| &**part));
            self.send_to_spoke(context, peer, &mut bytes, *vnet);
            context.unlock_peer();
            self.spoke_buffers.sent = bytes;
        } else {
            self.write_device(vnet, packet);
        }
    }

    #[inline(never)]
    fn send_to_spoke(
        &mut self,
        context: &mut BatchContext<'_>,
        peer: PeerIndex,
        bytes: &mut [u8],
        mut vnet: VnetHeader,
    ) {
        let (Some(info), Ok(headers)) = (context.snapshot.tables.peer(peer), Headers::parse(bytes)) else {
            return self.shared.counters.add(PathDrop::Inner, 1);
        };
        let mtu = if headers.is_ipv4() { info.inner_mtu } else { info.inner_mtu.max(Mtu::IPV6_MIN) };
        mss::clamp(bytes, &headers, mss::largest(info.tcp_mtu, &headers));
        // Segments that the kernel has joined have lost their size, and TCP can be cut anywhere.
        if matches!(vnet.gso, GsoKind::TcpV4 | GsoKind::TcpV6) {
            vnet.gso_size = vnet.gso_size.min(mtu.get().saturating_sub(headers.payload_offset() as u16));
        }

        let segmentation = Segmentation::of(bytes, &headers, vnet);
        let is_too_big = segmentation.segment_len > usize::from(mtu.get());
        if is_too_big && headers.dont_fragment {
            self.engine.count_drop(DropReason::TooBig, segmentation.segments);
            self.engine.note_drop(&headers, DropReason::TooBig, context.now);
            return self.report_too_big(bytes, &headers, mtu);
        }
        let mut packet = SuperPacket::contiguous(PacketOrigin::Tun, bytes, &headers, segmentation);
        self.forward(context, &mut packet, peer, is_too_big.then_some(mtu));
    }

    /// Sends the error in the spoke's name, so that it is translated, limited and accepted like any other about its flow.
    #[cold]
    fn report_too_big(&mut self, packet: &[u8], headers: &Headers, mtu: Mtu) {
        let mut error = [0; ReplyBuffer::CAPACITY];
        let len = icmp::build_too_big(packet, headers, headers.dst, mtu.get(), &mut error);
        if len > 0 {
            self.to_inject.push(error[..len].into());
        }
    }
}

fn gather<'a>(buffer: &mut Vec<u8>, parts: impl Iterator<Item = &'a [u8]>) {
    buffer.clear();
    parts.for_each(|part| buffer.extend_from_slice(part));
}

fn destination(packet: &[u8]) -> Option<IpAddr> {
    match packet.first()? >> 4 {
        4 => Some(IpAddr::from(*packet.get(16..)?.first_chunk::<4>()?)),
        _ => Some(IpAddr::from(*packet.get(24..)?.first_chunk::<16>()?)),
    }
}

#[cfg(test)]
mod tests;
