//! The common header of SCTP and the header of the first chunk (RFC 9260, sections 3.1 and 3.2).
//!
//! The chunks that begin and complete an association travel alone, so the first chunk is enough to follow one.

use super::{ParseError, protocol};

/// The start of an SCTP packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SctpHeader {
    /// Source port.
    pub src_port: u16,
    /// Destination port.
    pub dst_port: u16,
    /// Verification tag.
    pub tag: u32,
    /// The type of the first chunk.
    pub chunk: u8,
    /// The flags of the first chunk.
    pub chunk_flags: u8,
}

impl SctpHeader {
    /// Bytes of the common header.
    pub const HEADER_LEN: usize = 12;
    /// Bytes of the shortest packet: the common header and an empty chunk.
    pub const MIN_LEN: usize = 16;

    /// User data.
    pub const DATA: u8 = 0;
    /// Asks for an association.
    pub const INIT: u8 = 1;
    /// Answers an INIT with a cookie.
    pub const INIT_ACK: u8 = 2;
    /// Probes an idle path.
    pub const HEARTBEAT: u8 = 4;
    /// Ends or refuses an association at once.
    pub const ABORT: u8 = 6;
    /// Answers a SHUTDOWN once all data is acknowledged.
    pub(crate) const SHUTDOWN_ACK: u8 = 8;
    /// Reports an error that does not end the association.
    pub const ERROR: u8 = 9;
    /// Returns the cookie.
    pub const COOKIE_ECHO: u8 = 10;
    /// Completes the handshake.
    pub const COOKIE_ACK: u8 = 11;
    /// Completes an orderly end.
    pub const SHUTDOWN_COMPLETE: u8 = 14;

    /// The T bit of an ABORT or a SHUTDOWN COMPLETE: the tag is that of the packet which it answers.
    pub const REFLECTED: u8 = 1;

    /// Whether the packet asks for an association. An INIT with a tag does not (section 8.5.1).
    #[inline]
    #[must_use]
    pub fn is_init(&self) -> bool {
        self.chunk == Self::INIT && self.tag == 0
    }

    /// Whether the packet is the last of its association.
    #[inline]
    #[must_use]
    pub fn is_last(&self) -> bool {
        matches!(self.chunk, Self::ABORT | Self::SHUTDOWN_COMPLETE)
    }

    #[inline(always)]
    pub(super) fn parse(segment: &[u8]) -> Result<Self, ParseError> {
        let Some(fixed) = segment.first_chunk::<{ Self::MIN_LEN }>() else {
            let (needed, available) = (Self::MIN_LEN as u16, segment.len() as u16);
            return Err(ParseError::TransportCut { protocol: protocol::SCTP, needed, available });
        };
        Ok(Self {
            src_port: u16::from_be_bytes([fixed[0], fixed[1]]),
            dst_port: u16::from_be_bytes([fixed[2], fixed[3]]),
            tag: u32::from_be_bytes([fixed[4], fixed[5], fixed[6], fixed[7]]),
            chunk: fixed[12],
            chunk_flags: fixed[13],
        })
    }

    /// Makes a whole SCTP packet of one chunk with this value, which must be shorter than 65,532 bytes. It is for tests and traces.
    #[must_use]
    pub fn to_bytes(&self, value: &[u8]) -> Vec<u8> {
        let mut bytes = [&self.emit(value.len() as u16), value].concat();
        bytes.resize(bytes.len().next_multiple_of(4), 0);
        crate::crc32c::fill(&mut bytes);
        bytes
    }

    /// Both headers, without the checksum.
    pub(crate) fn emit(&self, value_len: u16) -> [u8; Self::MIN_LEN] {
        let mut bytes = [0; Self::MIN_LEN];
        bytes[..2].copy_from_slice(&self.src_port.to_be_bytes());
        bytes[2..4].copy_from_slice(&self.dst_port.to_be_bytes());
        bytes[4..8].copy_from_slice(&self.tag.to_be_bytes());
        bytes[12..14].copy_from_slice(&[self.chunk, self.chunk_flags]);
        bytes[14..].copy_from_slice(&value_len.saturating_add(4).to_be_bytes());
        bytes
    }
}
