//! Documents: data that does not fit in records. A signed DOCUMENT record names it by hash, and members fetch it in chunks.
//!
//! A document continues the records of one kind: its chunks are the bodies of the shards from `first` on. Releases without documents
//! relay the DOCUMENT record unread, and know only the shards before it.
//!
//! Every chunk is named by its hash. Hashes that do not fit the record are listed in index chunks, 32 to a chunk, and so on upwards.

use crate::codec::{BODY_VERSION, DecodeError, Reader};
use crate::gossip::record::{MAX_BODY_BYTES, RecordKey, RecordKind};

/// The hash of a chunk.
pub type ChunkHash = [u8; 32];

/// Hashes in one index chunk, and in one request.
pub const FAN_OUT: usize = MAX_BODY_BYTES / size_of::<ChunkHash>();
/// Hashes in the DOCUMENT record.
pub const MAX_TOP: usize = FAN_OUT - 1;

/// The number of shards that a host may publish of one kind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ShardLimits {
    /// The limit for records.
    pub in_records: usize,
    /// The limit for records and document chunks together.
    pub in_all: usize,
}

impl ShardLimits {
    /// The limits of a kind; `None` if it has no documents.
    #[must_use]
    pub const fn of(kind: RecordKind) -> Option<Self> {
        let (in_records, in_all) = match kind {
            RecordKind::NAMES => (16, 512),
            RecordKind::DOTTED_NAMES => (0, 512),
            RecordKind::IDENTITIES => (32, 1024),
            RecordKind::SERVICES => (96, 4096),
            RecordKind::ZONE => (64, 1024),
            RecordKind::EDGE_STANCES => (8, 8),
            RecordKind::UNDERLAY => (16, 16),
            RecordKind::EGRESS_SOURCES => (32, 128),
            RecordKind::MORE_LABELS | RecordKind::MORE_TAGS => (0, 2048),
            RecordKind::SITES => (0, 12_288),
            _ => return None,
        };
        Some(Self { in_records, in_all })
    }

    /// The limits of a kind that has documents.
    ///
    /// # Panics
    /// For another kind. Use it in constants.
    #[must_use]
    pub const fn known(kind: RecordKind) -> Self {
        Self::of(kind).expect("the kind has documents")
    }
}

/// The body of a DOCUMENT record, whose shard is the kind that it continues.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DocumentHead {
    /// The shard of the first chunk.
    pub first: u16,
    /// The number of chunks, without index chunks; at least 1.
    pub count: u16,
    /// The hashes of the uppermost level.
    pub top: Vec<ChunkHash>,
}

/// The number of hashes on each level for a document of `count` chunks, the chunks themselves first.
#[must_use]
pub fn levels(count: usize) -> Vec<usize> {
    std::iter::successors(Some(count), |below| (*below > MAX_TOP).then(|| below.div_ceil(FAN_OUT))).collect()
}

impl DocumentHead {
    /// The body's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&[BODY_VERSION][..], &self.first.to_be_bytes(), &self.count.to_be_bytes(), self.top.as_flattened()].concat()
    }

    /// Reads the body of a document that continues `kind`.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`Self::encode`] emits, or the document is larger than its kind may be.
    pub fn decode(body: &[u8], kind: RecordKind) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(body);
        match reader.u8("DOCUMENT body")? {
            BODY_VERSION => {}
            version => return Err(DecodeError::Version { what: "DOCUMENT body", version }),
        }
        let (first, count) = (reader.u16("first shard")?, reader.u16("pieces")?);
        if count == 0 || ShardLimits::of(kind).is_none_or(|most| usize::from(first) + usize::from(count) > most.in_all)
        {
            return Err(DecodeError::Value { field: "pieces" });
        }
        let hashes = levels(count.into()).pop().unwrap_or(0);
        let top = (0..hashes).map(|_| reader.array("piece hash")).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Self { first, count, top })
    }
}

/// A message about the chunks of one document, which is named by the key of its DOCUMENT record.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ChunkMessage {
    /// Asks for at most [`FAN_OUT`] chunks. Those that the receiver lacks get no answer.
    Request(RecordKey, Vec<ChunkHash>),
    /// Carries one chunk.
    Piece(RecordKey, Vec<u8>),
}

impl ChunkMessage {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        match self {
            Self::Request(key, hashes) => {
                out.push(1);
                key.encode(out);
                out.push(hashes.len().min(255) as u8);
                out.extend_from_slice(hashes.as_flattened());
            }
            Self::Piece(key, bytes) => {
                out.push(2);
                key.encode(out);
                out.extend_from_slice(&(bytes.len() as u16).to_be_bytes());
                out.extend_from_slice(bytes);
            }
        }
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let (kind, key) = (reader.u8("piece message kind")?, RecordKey::decode(reader)?);
        match kind {
            1 => {
                let hashes = (0..reader.count("wanted pieces", FAN_OUT)?).map(|_| reader.array("piece hash"));
                Ok(Self::Request(key, hashes.collect::<Result<_, _>>()?))
            }
            2 => match usize::from(reader.u16("piece length")?) {
                len if len > MAX_BODY_BYTES => Err(DecodeError::TooLong { field: "piece", max: MAX_BODY_BYTES }),
                len => Ok(Self::Piece(key, reader.bytes("piece", len)?.to_vec())),
            },
            _ => Err(DecodeError::Value { field: "piece message kind" }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::HostId;
    use crate::gossip::GossipMessage;
    use crate::gossip::envelope::MAX_MESSAGE_BYTES;

    #[test]
    fn head_of_any_size_fits_a_record_and_comes_back() {
        for (count, top) in [(1, 1), (31, 31), (32, 1), (992, 31), (993, 1), (4000, 4)] {
            let head = DocumentHead { first: 96, count, top: vec![[7; 32]; top] };
            let body = head.encode();
            assert!(body.len() <= MAX_BODY_BYTES);
            assert_eq!(DocumentHead::decode(&body, RecordKind::SERVICES), Ok(head));
            assert!(DocumentHead::decode(&body[..body.len() - 1], RecordKind::SERVICES).is_err());
            assert!(DocumentHead::decode(&body, RecordKind::HOST).is_err());
        }
        let too_large = DocumentHead { first: 96, count: 4001, top: vec![[7; 32]; 4] };
        assert!(DocumentHead::decode(&too_large.encode(), RecordKind::SERVICES).is_err());
    }

    #[test]
    fn largest_messages_fit_a_datagram_and_come_back() {
        let key = RecordKey { owner: HostId([3; 16]), kind: RecordKind::DOCUMENT, shard: 8 };
        let request = ChunkMessage::Request(key, vec![[7; 32]; FAN_OUT]);
        for message in [request, ChunkMessage::Piece(key, vec![9; MAX_BODY_BYTES])].map(GossipMessage::Pieces) {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert!(bytes.len() <= MAX_MESSAGE_BYTES);
            assert_eq!(GossipMessage::decode(&bytes), Ok(message));
        }
    }

    #[test]
    fn room_of_each_kind_is_that_of_the_manual() {
        for (kind, all_kib, records_kib) in [
            (RecordKind::NAMES, 512, 16),
            (RecordKind::DOTTED_NAMES, 512, 0),
            (RecordKind::IDENTITIES, 1024, 32),
            (RecordKind::MORE_LABELS, 2048, 0),
            (RecordKind::SERVICES, 4096, 96),
            (RecordKind::MORE_TAGS, 2048, 0),
            (RecordKind::EGRESS_SOURCES, 128, 32),
        ] {
            let ShardLimits { in_all, in_records } = ShardLimits::known(kind);
            assert_eq!(
                [in_all, in_records].map(|chunks| chunks * MAX_BODY_BYTES / 1024),
                [all_kib, records_kib],
                "{kind:?}"
            );
        }
    }
}
