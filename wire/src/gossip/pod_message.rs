//! The messages in which a Kubernetes node asks another for the PODS records of single addresses, and is notified when they change.
//!
//! They go directly between the two nodes. A record that is larger than a datagram travels in chunks.

use std::collections::BTreeSet;
use std::net::IpAddr;

use super::envelope::MAX_MESSAGE_BYTES;
use super::identities::address_len;
use super::label_message::{MAX_ADDRESSES, addresses, put_addresses};
use super::pods::{MAX_POD_BYTES, SIGNATURE_BYTES};
use crate::codec::{DecodeError, Reader, put_ip};

/// The most bytes of a record in one chunk.
pub const CHUNK_BYTES: usize = 1024;
/// The most chunks of one record.
pub const MAX_CHUNKS: usize = (MAX_POD_BYTES + SIGNATURE_BYTES).div_ceil(CHUNK_BYTES);
/// The bytes of a message before its chunks: message kind, pod message kind, version and count.
const HEAD_BYTES: usize = 11;

/// A message about the workloads at single addresses.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PodMessage {
    /// Subscribes to these addresses.
    Request(BTreeSet<IpAddr>),
    /// Records about some of the sender's addresses.
    Records {
        /// Why they are sent.
        occasion: SendReason,
        /// Goes up with every change to the sender's pods in this run. The records are current as of this version.
        version: u64,
        /// The records, or parts of them.
        pieces: Vec<PodRecordChunk>,
    },
    /// Acknowledges the records that an update has completed.
    Ack {
        /// The update's version.
        version: u64,
        /// The records' addresses.
        addresses: BTreeSet<IpAddr>,
    },
}

/// The reason for sending records, which decides the side that retries after a loss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SendReason {
    /// They were asked for. The receiver asks until it has them, so it does not acknowledge them.
    Answer,
    /// They have changed, or the receiver is about to need them. The sender repeats them until they are acknowledged.
    Update,
}

/// A PODS record, or a part of one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PodRecordChunk {
    /// The address that the record is about.
    pub address: IpAddr,
    /// The record's version.
    pub version: u64,
    /// Which chunk this is, counted from 0.
    pub index: u8,
    /// How many chunks the record has, at most [`MAX_CHUNKS`].
    pub count: u8,
    /// At most [`CHUNK_BYTES`] of the record.
    pub bytes: Vec<u8>,
}

impl PodMessage {
    /// Packs chunks, in their order, into messages that fit a datagram each.
    #[must_use]
    pub fn records(occasion: SendReason, version: u64, pieces: Vec<PodRecordChunk>) -> Vec<Self> {
        let mut parts: Vec<Vec<PodRecordChunk>> = Vec::new();
        let mut space_left = 0;
        for chunk in pieces {
            let len = chunk.encoded_len();
            match parts.last_mut().filter(|part| len <= space_left && part.len() < MAX_ADDRESSES) {
                Some(part) => part.push(chunk),
                None => {
                    parts.push(vec![chunk]);
                    space_left = MAX_MESSAGE_BYTES - HEAD_BYTES;
                }
            }
            space_left = space_left.saturating_sub(len);
        }
        parts.into_iter().map(|pieces| Self::Records { occasion, version, pieces }).collect()
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request(addresses) => {
                out.push(1);
                put_addresses(out, addresses);
            }
            Self::Records { occasion, version, pieces } => {
                out.push(if *occasion == SendReason::Answer { 2 } else { 3 });
                out.extend_from_slice(&version.to_be_bytes());
                out.push(pieces.len().min(255) as u8);
                pieces.iter().for_each(|chunk| chunk.encode(out));
            }
            Self::Ack { version, addresses } => {
                out.push(4);
                out.extend_from_slice(&version.to_be_bytes());
                put_addresses(out, addresses);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let records = |reader: &mut Reader<'_>, occasion| {
            let (version, count) = (reader.u64("pods version")?, reader.count("pieces", MAX_ADDRESSES)?);
            let pieces = (0..count).map(|_| PodRecordChunk::decode(reader)).collect::<Result<_, _>>()?;
            Ok(Self::Records { occasion, version, pieces })
        };
        match reader.u8("pod message kind")? {
            1 => addresses(reader).map(Self::Request),
            2 => records(reader, SendReason::Answer),
            3 => records(reader, SendReason::Update),
            4 => Ok(Self::Ack { version: reader.u64("pods version")?, addresses: addresses(reader)? }),
            _ => Err(DecodeError::Value { field: "pod message kind" }),
        }
    }
}

impl PodRecordChunk {
    /// Cuts a record, which is a body and its signature, into chunks.
    #[must_use]
    pub fn cut(address: IpAddr, version: u64, record: &[u8]) -> Vec<Self> {
        let count = record.len().div_ceil(CHUNK_BYTES) as u8;
        let chunk = |(index, bytes): (u8, &[u8])| Self { address, version, index, count, bytes: bytes.to_vec() };
        (0..count).zip(record.chunks(CHUNK_BYTES)).map(chunk).collect()
    }

    /// The bytes that it takes in a message.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        address_len(&self.address) + 8 + 1 + 1 + 2 + self.bytes.len()
    }

    fn encode(&self, out: &mut Vec<u8>) {
        put_ip(out, self.address);
        out.extend_from_slice(&self.version.to_be_bytes());
        out.extend_from_slice(&[self.index, self.count]);
        out.extend_from_slice(&(self.bytes.len() as u16).to_be_bytes());
        out.extend_from_slice(&self.bytes);
    }

    fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (address, version) = (reader.ip("pod address")?, reader.u64("pod version")?);
        let (index, count) = (reader.u8("piece number")?, reader.count("count of pieces", MAX_CHUNKS)? as u8);
        if index >= count {
            return Err(DecodeError::Value { field: "piece number" });
        }
        let len = usize::from(reader.u16("piece length")?);
        if len > CHUNK_BYTES {
            return Err(DecodeError::TooLong { field: "piece", max: CHUNK_BYTES });
        }
        Ok(Self { address, version, index, count, bytes: reader.bytes("piece", len)?.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::GossipMessage;

    fn bytes_of(message: PodMessage) -> Vec<u8> {
        let (message, mut bytes) = (GossipMessage::Pods(message), Vec::new());
        message.encode(&mut bytes);
        assert!(bytes.len() <= MAX_MESSAGE_BYTES, "{} bytes", bytes.len());
        assert_eq!(GossipMessage::decode(&bytes), Ok(message));
        assert!((0..bytes.len()).all(|length| GossipMessage::decode(&bytes[..length]).is_err()));
        bytes
    }

    #[test]
    fn messages_have_these_bytes() {
        let address = IpAddr::from([10, 42, 1, 5]);
        assert_eq!(bytes_of(PodMessage::Request([address].into())), [23, 1, 1, 4, 10, 42, 1, 5]);
        let ack = PodMessage::Ack { version: 9, addresses: [address].into() };
        assert_eq!(bytes_of(ack), [23, 4, 0, 0, 0, 0, 0, 0, 0, 9, 1, 4, 10, 42, 1, 5]);
        for (occasion, kind) in [(SendReason::Answer, 2), (SendReason::Update, 3)] {
            let bytes =
                bytes_of(PodMessage::Records { occasion, version: 9, pieces: PodRecordChunk::cut(address, 7, b"ab") });
            assert_eq!(bytes[..11], [23, kind, 0, 0, 0, 0, 0, 0, 0, 9, 1]);
            assert_eq!(bytes[11..], [4, 10, 42, 1, 5, 0, 0, 0, 0, 0, 0, 0, 7, 0, 1, 0, 2, b'a', b'b']);
        }
    }

    #[test]
    fn records_of_any_size_fit_datagrams_and_lose_no_byte() {
        let address = IpAddr::from([0xfd42, 0, 0, 0, 0, 0, 0, 1]);
        let record = |len: usize| (0..len).map(|at| (at % 251) as u8).collect::<Vec<_>>();
        let records = [64, 65, 300, 700, 1024, 1025, 64, MAX_POD_BYTES + SIGNATURE_BYTES].map(record);
        let pieces = records.iter().flat_map(|record| PodRecordChunk::cut(address, 1, record)).collect();
        let mut found = Vec::new();
        for message in PodMessage::records(SendReason::Update, 1, pieces) {
            let PodMessage::Records { pieces, .. } = &message else { panic!("{message:?}") };
            found.extend(pieces.iter().flat_map(|chunk| chunk.bytes.clone()));
            bytes_of(message);
        }
        assert_eq!(found, records.concat());
    }

    #[test]
    fn piece_beyond_the_limits_is_refused() {
        let decodes = |index, count, len| {
            let chunk = PodRecordChunk { address: [10, 0, 0, 1].into(), version: 1, index, count, bytes: vec![0; len] };
            let mut bytes = Vec::new();
            chunk.encode(&mut bytes);
            PodRecordChunk::decode(&mut Reader::new(&bytes)).is_ok()
        };
        assert!(decodes(16, 17, 1024));
        assert!(!decodes(17, 17, 1) && !decodes(0, 18, 1) && !decodes(0, 0, 1) && !decodes(0, 1, 1025));
    }
}
