//! Joining adjacent segments of a flow into super-packets.
//!
//! A batch of packets lives in one arena; nothing is copied. Packets of a flow are never reordered: a packet that
//! cannot join its flow's open entry closes it and starts the next. Several flows may be open at once, so interleaved
//! flows coalesce too.
//!
//! Segments are joined only if segmenting the result would reproduce them. They need the same addresses, ports,
//! acknowledgement, window, options, TTL, DSCP and ECN, consecutive sequence numbers, and equal sizes, except that the
//! last may be shorter.

use super::{GsoKind, VnetHeader};
use crate::checksum;
use crate::packet::{Headers, TcpFlags, TcpHeader, Transport, protocol};

/// Open entries looked at for one packet. Beyond this many interleaved flows in one batch, flows stop coalescing.
const OPEN_FLOWS: usize = 16;
/// Most segments in one super-packet; the kernel counts UDP segments in at most 128 (`UDP_MAX_SEGMENTS`).
const MAX_SEGMENTS: u32 = 64;
/// Flags that only the last segment of a super-packet carries.
const ENDS_RUN: u8 = TcpFlags::FIN | TcpFlags::PSH;

/// Which packets may be joined.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CoalesceMode {
    /// None: the device takes no super-packets.
    Off,
    /// TCP segments.
    Tcp,
    /// TCP segments and UDP datagrams: the device takes USO.
    TcpAndUdp,
}

/// Whether checksums must be verified before joining, which writes new ones.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChecksumTrust {
    /// The encapsulation authenticated the packet, and the sender drops packets for which [`is_damaged`] is true.
    Authenticated,
    /// The bytes may be corrupt: verify checksums first, and do not join packets that fail.
    Unverified,
}

/// One packet or super-packet of a batch.
#[derive(Debug, Clone)]
pub struct CoalescedPacket {
    /// The headers of the whole super-packet, as a parser would read them after [`Self::finish`]: its length, and the FIN
    /// and PSH of its last segment.
    pub headers: Headers,
    /// Caller's mark; only packets with the same tag are joined.
    pub tag: u32,
    /// Packets joined, at least one.
    pub segments: u32,
    start: usize,
    first_len: usize,
    payloads: Vec<(usize, usize)>,
    gso_size: usize,
    next_sequence: u32,
    open: bool,
}

impl CoalescedPacket {
    /// Where the first packet lies in the arena, headers included.
    #[must_use]
    pub fn first(&self) -> std::ops::Range<usize> {
        self.start..self.start + self.first_len
    }

    /// The locations of the remaining segments' payloads in the arena, in order, as (offset, length).
    #[must_use]
    pub fn payloads(&self) -> &[(usize, usize)] {
        &self.payloads
    }

    /// Patches the first packet's headers in the arena to those of the super-packet and returns the device header.
    pub fn finish(&self, arena: &mut [u8]) -> VnetHeader {
        if self.segments == 1 {
            return VnetHeader::default();
        }
        let packet = &mut arena[self.start..self.start + self.first_len];
        let total = self.headers.total_len;
        let l4 = usize::from(self.headers.l4_offset);
        if self.headers.is_ipv4() {
            packet[2..4].copy_from_slice(&total.to_be_bytes());
            packet[10..12].fill(0);
            let sum = checksum::checksum(&packet[..l4]);
            packet[10..12].copy_from_slice(&sum.to_be_bytes());
        } else {
            packet[4..6].copy_from_slice(&(total - 40).to_be_bytes());
        }
        let transport_len = total - self.headers.l4_offset;
        let pseudo = checksum::pseudo_header(self.headers.src, self.headers.dst, self.headers.protocol, transport_len);
        let (gso, csum_offset) = match self.headers.transport {
            Transport::Tcp(tcp) => {
                packet[l4 + 13] |= tcp.flags.0 & ENDS_RUN;
                (if self.headers.is_ipv4() { GsoKind::TcpV4 } else { GsoKind::TcpV6 }, 16)
            }
            _ => {
                packet[l4 + 4..l4 + 6].copy_from_slice(&transport_len.to_be_bytes());
                (GsoKind::Udp, 6)
            }
        };
        packet[l4 + csum_offset..l4 + csum_offset + 2].copy_from_slice(&pseudo.to_be_bytes());
        VnetHeader {
            needs_checksum: true,
            gso,
            header_len: self.headers.payload_offset() as u16,
            gso_size: self.gso_size as u16,
            csum_start: self.headers.l4_offset,
            csum_offset: csum_offset as u16,
        }
    }
}

/// The packets of one batch, in order, joined where possible. Reused from batch to batch without allocating.
#[derive(Debug, Default)]
pub struct Coalescer {
    entries: Vec<CoalescedPacket>,
    used: usize,
}

impl Coalescer {
    /// An empty batch.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Empties the batch but keeps its memory.
    pub fn clear(&mut self) {
        self.used = 0;
    }

    /// The batch so far, in order.
    #[must_use]
    pub fn entries(&self) -> &[CoalescedPacket] {
        &self.entries[..self.used]
    }

    /// Adds the packet that lies at `start` in `arena` and whose headers were parsed there.
    #[inline]
    pub fn push(
        &mut self,
        arena: &[u8],
        start: usize,
        headers: &Headers,
        tag: u32,
        joining: CoalesceMode,
        trust: ChecksumTrust,
    ) {
        let candidate = can_coalesce(headers, joining);
        if candidate {
            if let Some(at) = self.find(headers, tag) {
                let fits = fits(&self.entries[at], arena, start, headers)
                    && (trust == ChecksumTrust::Authenticated
                        || checksum::verify_transport(&arena[start..start + usize::from(headers.total_len)], headers));
                if fits {
                    append(&mut self.entries[at], start, headers);
                    return;
                }
                self.entries[at].open = false;
            }
        } else if let Some(at) = self.find(headers, tag) {
            self.entries[at].open = false;
        }
        let open = candidate
            && !ends_run(headers)
            && (trust == ChecksumTrust::Authenticated
                || checksum::verify_transport(&arena[start..start + usize::from(headers.total_len)], headers));
        self.start_entry(start, headers, tag, open);
    }

    /// Adds a super-packet that the kernel has already joined and verified (its receive offload handles IPIP and GRE).
    /// It will be split every `segment_payload` bytes, which for UDP must be the datagram size. Returns the number of
    /// segments.
    pub fn push_joined(&mut self, start: usize, headers: &Headers, tag: u32, segment_payload: usize) -> u32 {
        if let Some(at) = self.find(headers, tag) {
            self.entries[at].open = false;
        }
        self.start_entry(start, headers, tag, false);
        let entry = &mut self.entries[self.used - 1];
        entry.gso_size = segment_payload.max(1);
        entry.segments = headers.payload_len().div_ceil(entry.gso_size).max(1) as u32;
        entry.segments
    }

    fn find(&self, headers: &Headers, tag: u32) -> Option<usize> {
        let entries = &self.entries[..self.used];
        let from = entries.len().saturating_sub(OPEN_FLOWS);
        entries[from..]
            .iter()
            .rposition(|entry| entry.open && entry.tag == tag && same_flow(&entry.headers, headers))
            .map(|at| from + at)
    }

    fn start_entry(&mut self, start: usize, headers: &Headers, tag: u32, open: bool) {
        if self.used == self.entries.len() {
            self.entries.push(CoalescedPacket {
                headers: *headers,
                tag,
                segments: 0,
                start,
                first_len: 0,
                payloads: Vec::with_capacity(MAX_SEGMENTS as usize),
                gso_size: 0,
                next_sequence: 0,
                open,
            });
        }
        let entry = &mut self.entries[self.used];
        self.used += 1;
        let payload = headers.payload_len();
        entry.headers = *headers;
        entry.tag = tag;
        entry.segments = 1;
        entry.start = start;
        entry.first_len = usize::from(headers.total_len);
        entry.payloads.clear();
        entry.gso_size = payload;
        entry.open = open;
        if let Transport::Tcp(tcp) = headers.transport {
            entry.next_sequence = tcp.seq.wrapping_add(payload as u32);
        }
    }
}

/// Whether the kernel's receive offload joined this TCP or UDP packet from several. If so, it has verified each and
/// left the pseudo-header sum in the checksum field (`tcp4_gro_complete`, `udp4_gro_complete`).
#[inline]
#[must_use]
pub fn joined_by_kernel(packet: &[u8], headers: &Headers) -> bool {
    let at = match headers.transport {
        Transport::Tcp(_) => usize::from(headers.l4_offset) + 16,
        Transport::Udp(_) => usize::from(headers.l4_offset) + 6,
        _ => return false,
    };
    let length = headers.total_len - headers.l4_offset;
    let pseudo = checksum::pseudo_header(headers.src, headers.dst, headers.protocol, length);
    packet.get(at..at + 2) == Some(&pseudo.to_be_bytes()[..])
}

/// Whether a packet that could be joined has a bad checksum. Joining would hide that by giving it a correct one.
///
/// UDP without a checksum, which tunnels may send over IPv6 too (RFC 6935), is never joined.
#[inline]
#[must_use]
pub fn is_damaged(packet: &[u8], headers: &Headers) -> bool {
    let has_none = || {
        let field = checksum::transport_field(headers).and_then(|at| checksum::read_word(packet, at));
        headers.tcp().is_none() && field == Some(0)
    };
    can_coalesce(headers, CoalesceMode::TcpAndUdp) && !checksum::verify_transport(packet, headers) && !has_none()
}

fn can_coalesce(headers: &Headers, joining: CoalesceMode) -> bool {
    if headers.fragment.is_some() || headers.has_options || headers.payload_len() == 0 {
        return false;
    }
    match headers.transport {
        Transport::Tcp(tcp) => joining != CoalesceMode::Off && tcp.flags.0 & !ENDS_RUN == TcpFlags::ACK,
        // Bytes after the datagram (RFC 9868) would become payload.
        Transport::Udp(udp) => {
            joining == CoalesceMode::TcpAndUdp
                && headers.protocol == protocol::UDP
                && udp.length == headers.total_len - headers.l4_offset
        }
        _ => false,
    }
}

fn ends_run(headers: &Headers) -> bool {
    matches!(headers.transport, Transport::Tcp(tcp) if tcp.flags.0 & ENDS_RUN != 0)
}

fn same_flow(a: &Headers, b: &Headers) -> bool {
    a.protocol == b.protocol && a.ports() == b.ports() && a.src == b.src && a.dst == b.dst
}

fn fits(entry: &CoalescedPacket, arena: &[u8], start: usize, headers: &Headers) -> bool {
    let first = &entry.headers;
    let payload = headers.payload_len();
    if payload > entry.gso_size
        || entry.segments >= MAX_SEGMENTS
        || usize::from(first.total_len) + payload > usize::from(u16::MAX)
        || headers.ttl != first.ttl
        || headers.tos != first.tos
        || headers.dont_fragment != first.dont_fragment
        || headers.l4_offset != first.l4_offset
    {
        return false;
    }
    // The identification of an atomic datagram has no meaning (RFC 6864, section 4.1).
    if headers.is_ipv4() && !headers.dont_fragment {
        let id = |at: usize| u16::from_be_bytes([arena[at + 4], arena[at + 5]]);
        if id(start) != id(entry.start).wrapping_add(entry.segments as u16) {
            return false;
        }
    }
    match (first.transport, headers.transport) {
        (Transport::Tcp(a), Transport::Tcp(b)) => {
            let options = |at: usize, tcp: &TcpHeader| {
                let l4 = at + usize::from(headers.l4_offset);
                l4 + 20..l4 + usize::from(tcp.header_len)
            };
            b.seq == entry.next_sequence
                && a.ack == b.ack
                && a.window == b.window
                && a.header_len == b.header_len
                && arena[options(entry.start, &a)] == arena[options(start, &b)]
        }
        // A zero checksum means "none" over IPv4; the joined packet would have one.
        (Transport::Udp(_), Transport::Udp(_)) => {
            let field = |at: usize| {
                let at = at + usize::from(headers.l4_offset) + 6;
                arena[at..at + 2] != [0, 0]
            };
            field(entry.start) && field(start)
        }
        _ => false,
    }
}

fn append(entry: &mut CoalescedPacket, start: usize, headers: &Headers) {
    let payload = headers.payload_len();
    entry.payloads.push((start + headers.payload_offset(), payload));
    entry.segments += 1;
    entry.headers.total_len += payload as u16;
    entry.open = payload == entry.gso_size && !ends_run(headers);
    match (&mut entry.headers.transport, headers.transport) {
        (Transport::Tcp(whole), Transport::Tcp(last)) => {
            entry.next_sequence = last.seq.wrapping_add(payload as u32);
            // Later stages that read these headers must see that the stream ends here.
            whole.flags.0 |= last.flags.0 & ENDS_RUN;
        }
        (Transport::Udp(whole), Transport::Udp(_)) => whole.length += payload as u16,
        _ => {}
    }
}

#[cfg(test)]
#[path = "tests.rs"]
mod tests;
