//! The packets that one call encapsulates, and their sizes.

use std::ops::ControlFlow;

use overlay_wire::Mtu;
use overlay_wire::offload::Segments;
use overlay_wire::packet::Headers;

use crate::sizes::PADDING;
use crate::underlay::OuterFragments;
use crate::wireguard::lanes::FlowHash;

/// The properties of inner packets that shape their outer ones.
#[derive(Clone, Copy, Debug)]
pub(in crate::worker) struct InnerInfo {
    /// DSCP and ECN.
    pub(super) tos: u8,
    /// The bound that padding keeps, and beyond which IPv6 may be fragmented outside.
    pub(super) mtu: usize,
    pub(super) flow: FlowHash,
}

impl InnerInfo {
    #[inline]
    pub(in crate::worker) fn of(headers: &Headers, mtu: usize) -> Self {
        Self { tos: headers.tos, mtu, flow: FlowHash::of(headers) }
    }

    /// For a packet that the daemon has made.
    pub(in crate::worker) fn own(mtu: usize) -> Self {
        Self { tos: 0, mtu, flow: FlowHash::default() }
    }
}

/// One packet to send, or the segments of a super-packet.
#[derive(Debug)]
pub(crate) enum OutgoingPackets<'a> {
    /// One inner packet.
    Packet(&'a [u8]),
    /// A super-packet.
    Segments(Segments<&'a mut [u8]>),
}

impl OutgoingPackets<'_> {
    pub(super) fn count(&self) -> usize {
        match self {
            Self::Packet(_) => 1,
            Self::Segments(segments) => segments.count(),
        }
    }

    pub(super) fn longest(&self) -> usize {
        match self {
            Self::Packet(packet) => packet.len(),
            Self::Segments(segments) => segments.segment_len(),
        }
    }

    pub(super) fn first_byte(&self) -> Option<u8> {
        match self {
            Self::Packet(packet) => packet.first().copied(),
            Self::Segments(segments) => Some(segments.first_byte()),
        }
    }

    /// Whether the outer packet may be fragmented. Beyond the peer's inner MTU, the engine passes only IPv6 up to its
    /// minimum MTU.
    #[inline]
    pub(super) fn fragments(&self, inner_mtu: usize) -> OuterFragments {
        if self.longest() <= inner_mtu {
            OuterFragments::Never
        } else {
            needs_fragments(self.first_byte(), self.longest())
        }
    }

    #[inline]
    pub(super) fn emit(&self, index: usize, out: &mut [u8]) -> usize {
        match self {
            Self::Packet(packet) => {
                out[..packet.len()].copy_from_slice(packet);
                packet.len()
            }
            Self::Segments(segments) => segments.emit(index, out),
        }
    }

    /// Shows `each` the packets without copying them. `scratch` holds the headers of a super-packet meanwhile.
    #[inline]
    pub(super) fn for_each(self, scratch: &mut [u8], mut each: impl FnMut(&[u8]) -> ControlFlow<()>) {
        match self {
            Self::Packet(packet) => _ = each(packet),
            Self::Segments(segments) => segments.cut_in_place(scratch, each),
        }
    }
}

/// Whether a packet larger than its peer's inner MTU may be fragmented outside: IPv6 up to 1,280 bytes, which every
/// link must carry (RFC 8200, section 5). Everything else can be answered with "too big".
#[cold]
pub(crate) fn needs_fragments(first: Option<u8>, len: usize) -> OuterFragments {
    let ipv6 = first.is_some_and(|byte| byte >> 4 == 6);
    if ipv6 && len <= usize::from(Mtu::IPV6_MIN.get()) { OuterFragments::Allowed } else { OuterFragments::Never }
}

/// The length of a packet with its padding, which never exceeds the MTU.
#[inline]
pub(super) fn padded(len: usize, inner_mtu: usize) -> usize {
    len.next_multiple_of(PADDING).min(inner_mtu.max(len))
}
