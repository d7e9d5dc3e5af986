//! Cutting a TCP or UDP super-packet into packets of one segment each, checksums filled in.

use std::ops::{ControlFlow, Range};

use super::{GsoKind, OffloadError, VnetHeader};
use crate::checksum;
use crate::packet::{Headers, TcpFlags, Transport};

/// The maximum number of segments in a super-packet. Linux splits 64 KiB into about 1,820 at its smallest MSS
/// (`TCP_MIN_SND_MSS`, 48 with options). A container with a packet socket could ask for 60,000, each of which would
/// cost us a datagram.
pub const MAX_SUPER_PACKET_SEGMENTS: usize = 2048;
const TCP_FIN: u8 = 0x01;
const TCP_PSH: u8 = 0x08;
const TCP_CWR: u8 = 0x80;

/// A super-packet and the sums that every segment shares.
///
/// Sequence numbers, IPv4 identification, lengths, flags and checksums depend on the segment's position. FIN and PSH
/// are set only on the last segment, and CWR only on the first (RFC 3168, section 6.1.2).
#[derive(Debug, Clone, Copy)]
pub struct Segments<Bytes> {
    packet: Bytes,
    layout: SegmentLayout,
}

#[derive(Debug, Clone, Copy)]
struct SegmentLayout {
    headers: Headers,
    header_len: usize,
    gso_size: usize,
    count: usize,
    ip_sum: u16,
    transport_sum: u16,
}

impl<Bytes: AsRef<[u8]>> Segments<Bytes> {
    /// Prepares to cut a super-packet, whose headers were parsed from it.
    ///
    /// # Errors
    /// When the segment size is zero, the kind does not fit the protocol, lengths contradict each other, or there are more than
    /// [`MAX_SUPER_PACKET_SEGMENTS`].
    pub fn new(bytes: Bytes, headers: &Headers, vnet: &VnetHeader) -> Result<Self, OffloadError> {
        let packet = bytes.as_ref();
        if vnet.gso_size == 0 {
            return Err(OffloadError::ZeroSegment);
        }
        let fits = match (vnet.gso, headers.transport) {
            (GsoKind::TcpV4, Transport::Tcp(_)) => headers.is_ipv4(),
            (GsoKind::TcpV6, Transport::Tcp(_)) => !headers.is_ipv4(),
            (GsoKind::Udp, Transport::Udp(_)) => true,
            _ => false,
        };
        if !fits || headers.fragment.is_some() {
            return Err(OffloadError::WrongProtocol { protocol: headers.protocol });
        }
        let total = usize::from(headers.total_len);
        if packet.len() < total {
            return Err(OffloadError::Length { stated: total, available: packet.len() });
        }
        let header_len = headers.payload_offset();
        let gso_size = usize::from(vnet.gso_size);
        let count = headers.payload_len().div_ceil(gso_size).max(1);
        if count > MAX_SUPER_PACKET_SEGMENTS {
            return Err(OffloadError::TooManySegments(count));
        }
        let l4 = usize::from(headers.l4_offset);
        let ip_sum = if headers.is_ipv4() {
            // All but length (2..4), identification (4..6) and checksum (10..12).
            checksum::add(
                checksum::add(checksum::sum(&packet[..2]), checksum::sum(&packet[6..10])),
                checksum::sum(&packet[12..l4]),
            )
        } else {
            0
        };
        let transport = &packet[l4..header_len];
        let pseudo = checksum::pseudo_header(headers.src, headers.dst, headers.protocol, 0);
        let transport_sum = match headers.transport {
            // All but sequence (4..8), offset and flags (12..14) and checksum (16..18).
            Transport::Tcp(_) => [&transport[..4], &transport[8..12], &transport[14..16], &transport[18..]]
                .iter()
                .fold(pseudo, |sum, part| checksum::add(sum, checksum::sum(part))),
            // Ports only.
            _ => checksum::add(pseudo, checksum::sum(&transport[..4])),
        };
        Ok(Self {
            packet: bytes,
            layout: SegmentLayout { headers: *headers, header_len, gso_size, count, ip_sum, transport_sum },
        })
    }

    /// How many segments there are, at least one.
    #[must_use]
    pub fn count(&self) -> usize {
        self.layout.count
    }

    /// The unsegmented super-packet, with the header that the kernel needs to segment it.
    #[must_use]
    pub fn whole(&self) -> (&[u8], VnetHeader) {
        let (gso, csum_offset) = match (self.layout.headers.transport, self.layout.headers.is_ipv4()) {
            (Transport::Tcp(_), true) => (GsoKind::TcpV4, 16),
            (Transport::Tcp(_), false) => (GsoKind::TcpV6, 16),
            _ => (GsoKind::Udp, 6),
        };
        let vnet = VnetHeader {
            needs_checksum: true,
            gso,
            header_len: self.layout.header_len as u16,
            gso_size: self.layout.gso_size as u16,
            csum_start: self.layout.headers.l4_offset,
            csum_offset,
        };
        (&self.packet.as_ref()[..usize::from(self.layout.headers.total_len)], vnet)
    }

    /// The first byte, whose upper half is the IP version.
    #[must_use]
    pub fn first_byte(&self) -> u8 {
        if self.layout.headers.is_ipv4() { 0x45 } else { 0x60 }
    }

    /// Bytes of the largest segment, headers included.
    #[must_use]
    pub fn segment_len(&self) -> usize {
        self.layout.header_len + self.layout.gso_size.min(self.layout.headers.payload_len())
    }

    /// Writes segment `index` to the front of `out` and returns its length.
    ///
    /// # Panics
    /// When `index` is not below [`Self::count`] or `out` is shorter than [`Self::segment_len`].
    #[inline]
    pub fn emit(&self, index: usize, out: &mut [u8]) -> usize {
        let SegmentLayout { header_len, count, .. } = self.layout;
        assert!(index < count, "segment {index} of {count}");
        let place = self.layout.place(index);
        let (packet, out) = (self.packet.as_ref(), &mut out[..place.len()]);
        out[..header_len].copy_from_slice(&packet[..header_len]);
        out[header_len..].copy_from_slice(&packet[place.start + header_len..place.end]);
        self.layout.finish(index, out);
        out.len()
    }
}

impl Segments<&mut [u8]> {
    /// Shows `each` the segments in order, without copying their payloads: the headers of one overwrite the end of the one before.
    ///
    /// # Panics
    /// When `scratch` is shorter than the headers.
    #[inline]
    pub fn cut_in_place(self, scratch: &mut [u8], mut each: impl FnMut(&[u8]) -> ControlFlow<()>) {
        let headers = &mut scratch[..self.layout.header_len];
        headers.copy_from_slice(&self.packet[..self.layout.header_len]);
        for index in 0..self.layout.count {
            let segment = &mut self.packet[self.layout.place(index)];
            segment[..headers.len()].copy_from_slice(headers);
            self.layout.finish(index, segment);
            if each(segment).is_break() {
                return;
            }
        }
    }
}

impl SegmentLayout {
    /// The place of a segment's payload in the super-packet, with room for the headers in front.
    #[inline]
    fn place(&self, index: usize) -> Range<usize> {
        let start = index * self.gso_size;
        start..(start + self.header_len + self.gso_size).min(usize::from(self.headers.total_len))
    }

    /// Completes a segment that consists of the super-packet's headers and its own payload.
    #[inline]
    fn finish(&self, index: usize, out: &mut [u8]) {
        let (len, l4) = (out.len(), usize::from(self.headers.l4_offset));
        if self.headers.is_ipv4() {
            let id = u16::from_be_bytes([out[4], out[5]]).wrapping_add(index as u16);
            let sum = checksum::add(checksum::add(self.ip_sum, len as u16), id);
            out[2..4].copy_from_slice(&(len as u16).to_be_bytes());
            out[4..6].copy_from_slice(&id.to_be_bytes());
            out[10..12].copy_from_slice(&(!sum).to_be_bytes());
        } else {
            out[4..6].copy_from_slice(&((len - 40) as u16).to_be_bytes());
        }
        let transport_len = (len - l4) as u16;
        let sum =
            checksum::add(checksum::add(self.transport_sum, transport_len), checksum::sum(&out[self.header_len..]));
        match self.headers.transport {
            Transport::Tcp(tcp) => {
                let sequence = tcp.seq.wrapping_add((index * self.gso_size) as u32);
                let flags = self.flags(index, tcp.flags);
                let word = u16::from_be_bytes([out[l4 + 12], flags]);
                let sum = [(sequence >> 16) as u16, sequence as u16, word].into_iter().fold(sum, checksum::add);
                out[l4 + 4..l4 + 8].copy_from_slice(&sequence.to_be_bytes());
                out[l4 + 13] = flags;
                out[l4 + 16..l4 + 18].copy_from_slice(&(!sum).to_be_bytes());
            }
            _ => {
                let sum = !checksum::add(sum, transport_len);
                out[l4 + 4..l4 + 6].copy_from_slice(&transport_len.to_be_bytes());
                // Zero would mean "no checksum" (RFC 768).
                let field = if sum == 0 { 0xffff } else { sum };
                out[l4 + 6..l4 + 8].copy_from_slice(&field.to_be_bytes());
            }
        }
    }

    fn flags(&self, index: usize, flags: TcpFlags) -> u8 {
        let mut flags = flags.0;
        if index > 0 {
            flags &= !TCP_CWR;
        }
        if index + 1 < self.count {
            flags &= !(TCP_FIN | TCP_PSH);
        }
        flags
    }
}

/// Finishes the checksum of a packet that is not a super-packet and whose checksum field holds the pseudo-header sum.
///
/// A container with a packet socket can put the field anywhere. Within the headers, only the transport's own checksum
/// field is allowed, so that the packet still matches `headers`, on which its verdict is based. Fields after the
/// headers belong to nested packets: Linux leaves those to us when a tunnel starts in a container (VXLAN, Geneve).
///
/// Linux computes the CRC of SCTP before a packet reaches a TUN device, but a virtual machine may leave it to us.
///
/// # Errors
/// When the field lies outside the packet, or lies within its headers but is not the transport checksum.
pub fn complete_checksum(packet: &mut [u8], headers: &Headers, vnet: &VnetHeader) -> Result<(), OffloadError> {
    let start = usize::from(vnet.csum_start);
    let field = start + usize::from(vnet.csum_offset);
    if field + 2 > packet.len() {
        return Err(OffloadError::ChecksumRange {
            start: vnet.csum_start,
            offset: vnet.csum_offset,
            len: packet.len(),
        });
    }
    if headers.sctp().is_some() {
        let is_its_own = vnet.csum_start == headers.l4_offset && usize::from(vnet.csum_offset) == crate::crc32c::FIELD;
        let is_filled = is_its_own && checksum::fill_transport(packet, headers);
        return if is_filled { Ok(()) } else { Err(OffloadError::ChecksumField(field)) };
    }
    if field < headers.payload_offset() && checksum::transport_field(headers) != Some(field) {
        return Err(OffloadError::ChecksumField(field));
    }
    let sum = !checksum::sum(&packet[start..]);
    let value = if sum == 0 { 0xffff } else { sum };
    packet[field..field + 2].copy_from_slice(&value.to_be_bytes());
    Ok(())
}
