//! Segmentation and coalescing offloads: splitting a super-packet into packets, and joining packets into one.
//!
//! A TUN device with a virtio-net header delivers up to 64 KiB of one flow in one read (TSO, USO) and accepts as much
//! in one write (GRO). Packets are split exactly as the kernel would split them. See `net/ipv4/tcp_offload.c` for the
//! rules and the virtio 1.2 specification, section 5.1.6, for the header.

pub mod coalesce;
pub mod segment;
pub mod vnet;

pub use coalesce::{CoalescedPacket, Coalescer};
pub use segment::{MAX_SUPER_PACKET_SEGMENTS, Segments, complete_checksum};
pub use vnet::{GsoKind, VnetHeader};

/// Why a super-packet was refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OffloadError {
    /// The buffer is shorter than a virtio-net header.
    #[error("virtio-net header is truncated: {0} bytes")]
    HeaderCut(usize),
    /// The segmentation kind is not one that we enabled on the device.
    #[error("unknown segmentation kind {0}")]
    UnknownKind(u8),
    /// The segmentation kind does not fit the packet's protocol.
    #[error("segmentation kind does not match protocol {protocol}")]
    WrongProtocol {
        /// The packet's upper-layer protocol.
        protocol: u8,
    },
    /// The segment size is zero.
    #[error("segment size is zero")]
    ZeroSegment,
    /// There would be more segments than [`MAX_SUPER_PACKET_SEGMENTS`].
    #[error("super-packet of {0} segments")]
    TooManySegments(usize),
    /// The checksum range lies outside the packet.
    #[error("checksum field at {start}+{offset} lies outside {len} bytes")]
    ChecksumRange {
        /// Where summing starts.
        start: u16,
        /// The checksum field, counted from `start`.
        offset: u16,
        /// The packet's length.
        len: usize,
    },
    /// The checksum field would overwrite another header field.
    #[error("byte {0} of the headers is not a checksum field")]
    ChecksumField(usize),
    /// The packet's own length field differs from the bytes read.
    #[error("packet says {stated} bytes, {available} were read")]
    Length {
        /// The length in the IP header.
        stated: usize,
        /// The bytes read.
        available: usize,
    },
}
