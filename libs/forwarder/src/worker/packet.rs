//! A parsed packet or super-packet on its way through a worker, wherever its bytes are stored.

use std::iter;

use overlay_dataplane::PacketOrigin;
use overlay_wire::PeerIndex;
use overlay_wire::offload::coalesce::CoalescedPacket;
use overlay_wire::offload::{Segments, VnetHeader};
use overlay_wire::packet::Headers;

/// Most parts of a super-packet: the first packet and the payloads of 64 more.
pub(super) const MAX_PARTS: usize = 65;

/// How a super-packet is cut into segments.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Segmentation {
    /// The header with which the device takes it.
    pub vnet: VnetHeader,
    /// The length of the largest segment, for the check of the MTU; zero for a packet from a peer.
    pub segment_len: usize,
    /// The number of segments.
    pub segments: u32,
}

impl Segmentation {
    /// An ordinary packet: one segment, with a complete checksum.
    #[inline]
    pub(super) fn single(headers: &Headers) -> Self {
        Self { vnet: VnetHeader::default(), segment_len: headers.total_len.into(), segments: 1 }
    }

    /// A contiguous packet or super-packet whose device header has been checked before.
    pub(super) fn of(packet: &[u8], headers: &Headers, vnet: VnetHeader) -> Self {
        match Segments::new(packet, headers, &vnet) {
            Ok(cut) => Self { vnet, segment_len: cut.segment_len(), segments: cut.count() as u32 },
            Err(_) => Self::single(headers),
        }
    }
}

/// One or more packets of a flow that get one verdict.
pub(super) struct SuperPacket<'p> {
    pub origin: PacketOrigin,
    pub headers: &'p Headers,
    pub segmentation: Segmentation,
    /// The packet itself or, if it is `joined`, the arena of its batch.
    buffer: &'p mut [u8],
    /// Where the parts lie in the arena.
    joined: Option<&'p CoalescedPacket>,
}

impl<'p> SuperPacket<'p> {
    /// A packet that is stored contiguously.
    #[inline]
    pub(super) fn contiguous(
        origin: PacketOrigin,
        bytes: &'p mut [u8],
        headers: &'p Headers,
        segmentation: Segmentation,
    ) -> Self {
        Self { origin, headers, segmentation, buffer: bytes, joined: None }
    }

    /// Packets from a peer that the coalescer joined without copying them. Call [`Self::finish`] before passing it on.
    #[inline]
    pub(super) fn joined(entry: &'p CoalescedPacket, arena: &'p mut [u8]) -> Self {
        Self {
            origin: PacketOrigin::Peer(PeerIndex(entry.tag)),
            headers: &entry.headers,
            segmentation: Segmentation { vnet: VnetHeader::default(), segment_len: 0, segments: entry.segments },
            buffer: arena,
            joined: Some(entry),
        }
    }

    /// Rewrites the headers of a joined packet to describe the whole. This comes after the decision, because a reply quotes the
    /// first packet as it was sent.
    #[inline]
    pub(super) fn finish(&mut self) {
        if let Some(entry) = self.joined {
            self.segmentation.vnet = entry.finish(self.buffer);
        }
    }

    /// Cuts off any bytes that follow the IP packet. A joined packet has none.
    #[inline]
    pub(super) fn trim_padding(&mut self) {
        if self.joined.is_none() {
            self.buffer = &mut std::mem::take(&mut self.buffer)[..usize::from(self.headers.total_len)];
        }
    }

    /// The part that contains the headers: all of a contiguous packet, or the first packet of a joined one.
    #[inline]
    pub(super) fn head(&self) -> &[u8] {
        match self.joined {
            Some(entry) => &self.buffer[entry.first()],
            None => self.buffer,
        }
    }

    /// The same as [`Self::head`], for changes to the headers.
    #[inline]
    pub(super) fn head_mut(&mut self) -> &mut [u8] {
        match self.joined {
            Some(entry) => &mut self.buffer[entry.first()],
            None => self.buffer,
        }
    }

    /// Whether [`Self::head`] is the only part.
    #[inline]
    pub(super) fn is_contiguous(&self) -> bool {
        self.payloads().is_empty()
    }

    /// All parts in order, at most [`MAX_PARTS`].
    #[inline]
    pub(super) fn parts(&self) -> impl Iterator<Item = &[u8]> + Clone {
        iter::once(self.head()).chain(self.payloads().iter().map(|&(at, len)| &self.buffer[at..at + len]))
    }

    #[inline]
    fn payloads(&self) -> &[(usize, usize)] {
        self.joined.map_or(&[], CoalescedPacket::payloads)
    }
}
