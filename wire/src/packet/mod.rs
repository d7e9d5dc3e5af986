//! One-pass parse of an inner IP packet into a small value.
//!
//! [`Headers`] is `Copy` and borrows nothing. It is made once per packet or super-packet, and every later stage reads
//! it instead of the bytes. Those stages rely on three invariants that [`Headers::parse`] establishes:
//!
//! - `total_len <= packet.len()`.
//! - `l4_offset <= total_len`.
//! - If [`Transport`] holds a TCP, UDP, SCTP or ICMP header, that whole header lies within `total_len`.
//!
//! The parser verifies no checksums. It reports options and source routes, and leaves it to the caller to refuse them.
//!
//! Follows RFC 791 and RFC 1858 (IPv4 and its fragments), RFC 8200 and RFC 7112 (IPv6 and its header chain), RFC 9293
//! (TCP), RFC 768 (UDP), RFC 9260 (SCTP), RFC 792 and RFC 4443 (ICMP).

pub(crate) mod extension;
mod sctp;
mod tcp_options;
mod transport;

#[cfg(test)]
mod sctp_tests;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

pub use sctp::SctpHeader;
pub use tcp_options::{TcpOption, TcpOptions};
pub use transport::{IcmpHeader, TcpFlags, TcpHeader, Transport, UdpHeader};

/// IP protocol numbers used by the overlay (IANA registry "Protocol Numbers").
pub mod protocol {
    /// IPv6 hop-by-hop options.
    pub const HOP_BY_HOP: u8 = 0;
    /// ICMP for IPv4.
    pub const ICMP: u8 = 1;
    /// IPv4 inside IP (RFC 2003).
    pub const IPV4: u8 = 4;
    /// TCP.
    pub const TCP: u8 = 6;
    /// UDP.
    pub const UDP: u8 = 17;
    /// IPv6 inside IP (RFC 4213).
    pub const IPV6: u8 = 41;
    /// IPv6 routing header.
    pub(crate) const ROUTING: u8 = 43;
    /// IPv6 fragment header.
    pub const FRAGMENT: u8 = 44;
    /// Generic routing encapsulation.
    pub const GRE: u8 = 47;
    /// Authentication header.
    pub const AH: u8 = 51;
    /// ICMP for IPv6.
    pub const ICMPV6: u8 = 58;
    /// No next header (RFC 8200, section 4.7).
    pub(crate) const NO_NEXT_HEADER: u8 = 59;
    /// IPv6 destination options.
    pub const DESTINATION: u8 = 60;
    /// SCTP.
    pub const SCTP: u8 = 132;

    /// Whether packets of this protocol have ports.
    #[must_use]
    pub const fn has_ports(number: u8) -> bool {
        matches!(number, TCP | UDP | SCTP)
    }

    /// The name of a protocol that has ports.
    #[must_use]
    pub const fn name(number: u8) -> Option<&'static str> {
        match number {
            TCP => Some("tcp"),
            UDP => Some("udp"),
            SCTP => Some("sctp"),
            _ => None,
        }
    }
}

/// Length of an IPv4 header without options, in bytes.
pub const IPV4_HEADER_LEN: usize = 20;
/// Length of the fixed IPv6 header, in bytes.
pub const IPV6_HEADER_LEN: usize = 40;
/// Most IPv6 extension headers accepted in one packet; more serve only to hide the upper layer.
pub const MAX_EXTENSION_HEADERS: usize = 8;
/// Most bytes of IPv6 extension headers accepted in one packet.
pub const MAX_EXTENSION_BYTES: usize = 256;

// The 16-bit field that holds IPv4's flags and fragment offset (RFC 791, section 3.1).
const IPV4_DONT_FRAGMENT: u16 = 0x4000;
const IPV4_MORE_FRAGMENTS: u16 = 0x2000;
const IPV4_FRAGMENT_OFFSET_MASK: u16 = 0x1fff;

// IPv4 option types (RFC 791, section 3.1).
const OPTION_END_OF_LIST: u8 = 0;
const OPTION_NO_OPERATION: u8 = 1;
const OPTION_LOOSE_SOURCE_ROUTE: u8 = 0x83;
const OPTION_STRICT_SOURCE_ROUTE: u8 = 0x89;

/// The position of a fragment in its datagram.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct FragmentInfo {
    /// Identification: 16 bits in IPv4, 32 in IPv6.
    pub id: u32,
    /// Offset of the payload in the datagram, in bytes; a multiple of eight.
    pub offset_bytes: u16,
    /// Whether more fragments follow.
    pub more: bool,
}

/// The result of one pass over a packet's headers.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Headers {
    /// Source address.
    pub src: IpAddr,
    /// Destination address.
    pub dst: IpAddr,
    /// The final upper-layer protocol, after any IPv6 extension headers.
    pub protocol: u8,
    /// Offset of the upper-layer header, or of the payload of a later fragment.
    pub l4_offset: u16,
    /// Length of the whole IP packet. Any bytes after that are padding.
    pub total_len: u16,
    /// Time to live, or hop limit.
    pub ttl: u8,
    /// DSCP (upper six bits) and ECN (lower two).
    pub tos: u8,
    /// Whether routers must not fragment; always true in IPv6.
    pub dont_fragment: bool,
    /// Set when the packet is a fragment, including an IPv6 atomic fragment.
    pub fragment: Option<FragmentInfo>,
    /// IPv4 loose or strict source route, IPv6 routing header type 0 or any with segments left.
    pub has_source_route: bool,
    /// IPv4 options, or IPv6 extension headers other than the fragment header.
    pub has_options: bool,
    /// The upper-layer header.
    pub transport: Transport,
}

/// The reason why a packet could not be parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    /// No bytes at all.
    #[error("packet is empty")]
    Empty,
    /// The version nibble is neither 4 nor 6.
    #[error("IP version {0} is neither 4 nor 6")]
    Version(u8),
    /// The bytes end before the IP header does.
    #[error("IP header needs {needed} bytes, {available} available")]
    IpHeaderCut {
        /// Bytes the header needs.
        needed: u16,
        /// Bytes available.
        available: u16,
    },
    /// The IPv4 header length field is below five words.
    #[error("IPv4 header length of {0} bytes is invalid")]
    Ipv4HeaderLength(u8),
    /// The length field claims more than was received, less than the header, or more than 65,535 bytes.
    #[error("IP length field says {claimed} bytes, {available} available")]
    TotalLength {
        /// The length that the field claims.
        claimed: u32,
        /// Bytes available.
        available: u32,
    },
    /// An IPv4 option runs past the header or has a length below two.
    #[error("IPv4 option {kind} at byte {offset} is malformed")]
    Ipv4Option {
        /// The option's type.
        kind: u8,
        /// Its offset in the packet.
        offset: u8,
    },
    /// The fragment is empty, ends beyond 65,535 bytes, or is not the last and has a length that eight does not divide.
    #[error("fragment at offset {offset_bytes} with {len} bytes is invalid")]
    Fragment {
        /// The offset in the datagram.
        offset_bytes: u16,
        /// Bytes carried.
        len: u16,
    },
    /// An IPv6 extension header is cut off, repeated where it must not be, or out of place.
    #[error("IPv6 extension header {kind} at byte {offset} is malformed")]
    ExtensionHeader {
        /// Its protocol number.
        kind: u8,
        /// Its offset in the packet.
        offset: u16,
    },
    /// More extension headers, or bytes of them, than accepted.
    #[error("IPv6 extension headers exceed {MAX_EXTENSION_HEADERS} headers or {MAX_EXTENSION_BYTES} bytes")]
    ExtensionLimit,
    /// The packet, or first fragment, ends inside the upper-layer header.
    #[error("header of protocol {protocol} needs {needed} bytes, {available} available")]
    TransportCut {
        /// The upper-layer protocol.
        protocol: u8,
        /// Bytes the header needs.
        needed: u16,
        /// Bytes available.
        available: u16,
    },
    /// A length field inside the upper-layer header contradicts the packet.
    #[error("length field of protocol {protocol} says {claimed} bytes, {available} available")]
    TransportLength {
        /// The upper-layer protocol.
        protocol: u8,
        /// The length that the field claims.
        claimed: u16,
        /// Bytes available.
        available: u16,
    },
}

impl ParseError {
    /// A short, stable name fit for a counter label.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        match self {
            Self::Empty => "empty",
            Self::Version(_) => "ip_version",
            Self::IpHeaderCut { .. } => "ip_header_cut",
            Self::Ipv4HeaderLength(_) => "ipv4_header_length",
            Self::TotalLength { .. } => "ip_length",
            Self::Ipv4Option { .. } => "ipv4_option",
            Self::Fragment { .. } => "fragment_invalid",
            Self::ExtensionHeader { .. } => "ipv6_extension",
            Self::ExtensionLimit => "ipv6_extension_limit",
            Self::TransportCut { .. } => "transport_cut",
            Self::TransportLength { .. } => "transport_length",
        }
    }
}

impl Headers {
    /// Parses the headers of an IPv4 or IPv6 packet.
    ///
    /// # Errors
    /// When a header is cut off, a length contradicts another, or the extension headers exceed the limits.
    #[inline]
    pub fn parse(packet: &[u8]) -> Result<Self, ParseError> {
        match packet.first() {
            Some(first) if first >> 4 == 4 => Self::parse_ipv4(packet),
            Some(first) if first >> 4 == 6 => Self::parse_ipv6(packet),
            Some(first) => Err(ParseError::Version(first >> 4)),
            None => Err(ParseError::Empty),
        }
    }

    #[inline(always)]
    fn parse_ipv4(packet: &[u8]) -> Result<Self, ParseError> {
        let Some(fixed) = packet.first_chunk::<IPV4_HEADER_LEN>() else {
            return Err(ParseError::IpHeaderCut { needed: 20, available: saturate_u16(packet.len()) });
        };

        let header_len = (fixed[0] & 0x0f) * 4;
        if header_len < 20 {
            return Err(ParseError::Ipv4HeaderLength(header_len));
        }

        let total_len = u16::from_be_bytes([fixed[2], fixed[3]]);
        if usize::from(total_len) > packet.len() || total_len < u16::from(header_len) {
            return Err(ParseError::TotalLength { claimed: total_len.into(), available: saturate_u32(packet.len()) });
        }

        let has_options = header_len > 20;
        let has_source_route = has_options && ipv4_options_hold_source_route(packet, header_len)?;

        let flags_and_offset = u16::from_be_bytes([fixed[6], fixed[7]]);
        let payload_len = total_len - u16::from(header_len);
        let fragment = if flags_and_offset & (IPV4_MORE_FRAGMENTS | IPV4_FRAGMENT_OFFSET_MASK) == 0 {
            None
        } else {
            let id = u16::from_be_bytes([fixed[4], fixed[5]]);
            let offset_bytes = (flags_and_offset & IPV4_FRAGMENT_OFFSET_MASK) * 8;
            let more = flags_and_offset & IPV4_MORE_FRAGMENTS != 0;
            Some(FragmentInfo::checked(id.into(), offset_bytes, more, payload_len)?)
        };

        let protocol = fixed[9];
        let l4_offset = u16::from(header_len);
        let transport = Transport::parse(packet, protocol, l4_offset, total_len, fragment, IpVersion::V4)?;

        Ok(Self {
            src: IpAddr::V4(Ipv4Addr::new(fixed[12], fixed[13], fixed[14], fixed[15])),
            dst: IpAddr::V4(Ipv4Addr::new(fixed[16], fixed[17], fixed[18], fixed[19])),
            protocol,
            l4_offset,
            total_len,
            ttl: fixed[8],
            tos: fixed[1],
            dont_fragment: flags_and_offset & IPV4_DONT_FRAGMENT != 0,
            fragment,
            has_source_route,
            has_options,
            transport,
        })
    }

    #[inline(always)]
    fn parse_ipv6(packet: &[u8]) -> Result<Self, ParseError> {
        let Some(fixed) = packet.first_chunk::<IPV6_HEADER_LEN>() else {
            return Err(ParseError::IpHeaderCut { needed: 40, available: saturate_u16(packet.len()) });
        };

        // Unlike IPv4's, the length field leaves out the fixed header, so the sum may not fit 16 bits.
        let claimed = 40 + u32::from(u16::from_be_bytes([fixed[4], fixed[5]]));
        let total_len = match u16::try_from(claimed) {
            Ok(len) if usize::from(len) <= packet.len() => len,
            _ => return Err(ParseError::TotalLength { claimed, available: saturate_u32(packet.len()) }),
        };

        let chain = extension::ExtensionChain::walk(packet, fixed[6], total_len)?;
        let transport =
            Transport::parse(packet, chain.protocol, chain.l4_offset, total_len, chain.fragment, IpVersion::V6)?;

        Ok(Self {
            src: ipv6_at::<8>(fixed),
            dst: ipv6_at::<24>(fixed),
            protocol: chain.protocol,
            l4_offset: chain.l4_offset,
            total_len,
            ttl: fixed[7],
            // The traffic class straddles the first two bytes.
            tos: fixed[0] << 4 | fixed[1] >> 4,
            dont_fragment: true,
            fragment: chain.fragment,
            has_source_route: chain.has_source_route,
            has_options: chain.has_options,
            transport,
        })
    }

    /// Whether the packet is IPv4.
    #[inline]
    #[must_use]
    pub fn is_ipv4(&self) -> bool {
        self.src.is_ipv4()
    }

    /// Length of the transport header in bytes; zero where none was parsed.
    #[inline]
    #[must_use]
    pub fn l4_header_len(&self) -> usize {
        match self.transport {
            Transport::Tcp(tcp) => tcp.header_len.into(),
            Transport::Udp(_) | Transport::Icmp(_) => 8,
            Transport::Sctp(_) => SctpHeader::HEADER_LEN,
            Transport::Other | Transport::None => 0,
        }
    }

    /// The number of bytes from the end of the transport header to the end of the IP packet.
    #[inline]
    #[must_use]
    pub fn payload_len(&self) -> usize {
        usize::from(self.total_len).saturating_sub(self.payload_offset())
    }

    /// Offset of the first byte after the transport header.
    #[inline]
    #[must_use]
    pub fn payload_offset(&self) -> usize {
        usize::from(self.l4_offset) + self.l4_header_len()
    }

    /// Source and destination port of TCP, UDP and SCTP.
    #[inline]
    #[must_use]
    pub fn ports(&self) -> Option<(u16, u16)> {
        match self.transport {
            Transport::Tcp(tcp) => Some((tcp.src_port, tcp.dst_port)),
            Transport::Udp(udp) => Some((udp.src_port, udp.dst_port)),
            Transport::Sctp(sctp) => Some((sctp.src_port, sctp.dst_port)),
            Transport::Icmp(_) | Transport::Other | Transport::None => None,
        }
    }

    /// The TCP header, if there is one.
    #[inline]
    #[must_use]
    pub fn tcp(&self) -> Option<&TcpHeader> {
        match &self.transport {
            Transport::Tcp(tcp) => Some(tcp),
            _ => None,
        }
    }

    /// The start of an SCTP packet, if there is one.
    #[inline]
    #[must_use]
    pub fn sctp(&self) -> Option<&SctpHeader> {
        match &self.transport {
            Transport::Sctp(sctp) => Some(sctp),
            _ => None,
        }
    }

    /// Whether the packet is a fragment other than the first, so that it holds no transport header.
    #[inline]
    #[must_use]
    pub fn is_later_fragment(&self) -> bool {
        self.fragment.is_some_and(|fragment| fragment.offset_bytes != 0)
    }

    /// Whether the packet is one of several fragments, so that its transport checksum cannot be verified alone.
    #[inline]
    #[must_use]
    pub fn is_partial(&self) -> bool {
        self.fragment.is_some_and(|fragment| fragment.more || fragment.offset_bytes != 0)
    }

    /// The two ECN bits.
    #[inline]
    #[must_use]
    pub fn ecn(&self) -> u8 {
        self.tos & 0b11
    }
}

impl FragmentInfo {
    /// Checks that a fragment with `len` bytes of payload can be part of a datagram.
    #[inline]
    fn checked(id: u32, offset_bytes: u16, more: bool, len: u16) -> Result<Self, ParseError> {
        let ends_too_late = u32::from(offset_bytes) + u32::from(len) > 65_535;
        // Offsets count in units of eight bytes, so only the last fragment may have another length. Only an IPv6 atomic
        // fragment, which is both first and last, may be empty.
        if ends_too_late || (more && (!len.is_multiple_of(8) || len == 0)) || (offset_bytes != 0 && len == 0) {
            return Err(ParseError::Fragment { offset_bytes, len });
        }
        Ok(Self { id, offset_bytes, more })
    }
}

/// The IP version of a packet, which decides whether ICMP or ICMPv6 is parsed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum IpVersion {
    V4,
    V6,
}

/// Looks for a source route in an IPv4 header whose bounds are already checked. It reads all options, so that a
/// malformed one is an error wherever it stands.
#[cold]
fn ipv4_options_hold_source_route(packet: &[u8], header_len: u8) -> Result<bool, ParseError> {
    let mut found = false;
    for option in Ipv4Options::new(packet, header_len) {
        let option = option?;
        found |= matches!(option.kind, OPTION_LOOSE_SOURCE_ROUTE | OPTION_STRICT_SOURCE_ROUTE);
    }
    Ok(found)
}

/// One IPv4 option other than padding, as a byte range of the packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ipv4Option {
    /// Type byte: copied flag, class and number.
    pub(crate) kind: u8,
    /// Offset in the packet.
    pub(crate) offset: u8,
    /// Length with the type and length bytes.
    pub(crate) len: u8,
}

/// Iterates over the options of an IPv4 header up to the end-of-list option, and skips padding. A malformed option
/// yields an error and ends the iteration.
pub(crate) struct Ipv4Options<'a> {
    header: &'a [u8],
    next_offset: usize,
}

impl<'a> Ipv4Options<'a> {
    pub(crate) fn new(packet: &'a [u8], header_len: u8) -> Self {
        Self { header: packet.get(..usize::from(header_len)).unwrap_or_default(), next_offset: IPV4_HEADER_LEN }
    }
}

impl Iterator for Ipv4Options<'_> {
    type Item = Result<Ipv4Option, ParseError>;

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let at = self.next_offset;
            let kind = *self.header.get(at)?;
            // A header is at most 60 bytes, so the offset fits.
            let offset = at as u8;

            match kind {
                OPTION_END_OF_LIST => {
                    self.next_offset = self.header.len();
                    return None;
                }
                OPTION_NO_OPERATION => self.next_offset += 1,
                _ => {
                    // The length counts the type byte and itself. A missing length byte reads as 0, and so fails too.
                    let len = self.header.get(at + 1).copied().unwrap_or(0);
                    if len < 2 || at + usize::from(len) > self.header.len() {
                        self.next_offset = self.header.len();
                        return Some(Err(ParseError::Ipv4Option { kind, offset }));
                    }
                    self.next_offset += usize::from(len);
                    return Some(Ok(Ipv4Option { kind, offset, len }));
                }
            }
        }
    }
}

/// Reads the address at byte `AT` of the fixed IPv6 header.
#[inline]
fn ipv6_at<const AT: usize>(fixed: &[u8; IPV6_HEADER_LEN]) -> IpAddr {
    let mut octets = [0; 16];
    octets.copy_from_slice(&fixed[AT..AT + 16]);
    IpAddr::V6(Ipv6Addr::from(octets))
}

/// Narrows a length for a [`ParseError`]. A length above the field's range becomes its maximum.
fn saturate_u16(len: usize) -> u16 {
    u16::try_from(len).unwrap_or(u16::MAX)
}

fn saturate_u32(len: usize) -> u32 {
    u32::try_from(len).unwrap_or(u32::MAX)
}
