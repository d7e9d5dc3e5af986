//! Queries: one member's daemon asks another's about what it has seen. Gossip carries the bytes and does not read them.

use crate::codec::{DecodeError, Reader};

/// The longest request, and the longest chunk of an answer.
pub const MAX_CHUNK_BYTES: usize = 1024;
/// The most chunks of an answer. They are sent at once, so a few answers must fit the receiver's queue.
pub const MAX_CHUNKS: usize = 16;

/// A request, or one chunk of its answer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct QueryMessage {
    /// Chosen by the requester, and echoed by the answer.
    pub nonce: u64,
    /// Which of the two it is.
    pub part: QueryPart,
    /// At most [`MAX_CHUNK_BYTES`].
    pub bytes: Vec<u8>,
}

/// The place of a message in a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueryPart {
    /// The whole request.
    Question,
    /// A chunk of the answer.
    Piece {
        /// Its place, from 0.
        index: u8,
        /// The number of chunks, 1 to [`MAX_CHUNKS`].
        count: u8,
    },
}

impl QueryMessage {
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.extend_from_slice(&self.nonce.to_be_bytes());
        out.extend(match self.part {
            QueryPart::Question => [0, 0],
            QueryPart::Piece { index, count } => [index, count],
        });
        out.extend_from_slice(&(self.bytes.len() as u16).to_be_bytes());
        out.extend_from_slice(&self.bytes);
    }

    pub(super) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        let nonce = reader.u64("nonce")?;
        let part = match reader.array("query piece")? {
            [0, 0] => QueryPart::Question,
            [index, count] if index < count && usize::from(count) <= MAX_CHUNKS => QueryPart::Piece { index, count },
            _ => return Err(DecodeError::Value { field: "query piece" }),
        };
        let len = usize::from(reader.u16("query length")?);
        if len > MAX_CHUNK_BYTES {
            return Err(DecodeError::Value { field: "query length" });
        }
        Ok(Self { nonce, part, bytes: reader.bytes("query", len)?.to_vec() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::GossipMessage;
    use crate::gossip::envelope::MAX_MESSAGE_BYTES;

    #[test]
    fn longest_message_fits_a_datagram_and_impossible_ones_are_refused() {
        let comes_back = |part, len| {
            let (message, mut bytes) =
                (GossipMessage::Query(QueryMessage { nonce: 7, part, bytes: vec![1; len] }), Vec::new());
            message.encode(&mut bytes);
            assert!(bytes.len() <= MAX_MESSAGE_BYTES);
            GossipMessage::decode(&bytes) == Ok(message)
        };
        let chunk = |index, count| QueryPart::Piece { index, count };
        assert!(comes_back(QueryPart::Question, 0) && comes_back(chunk(15, 16), MAX_CHUNK_BYTES));
        assert!(!comes_back(chunk(0, 1), MAX_CHUNK_BYTES + 1));
        assert!(!comes_back(chunk(1, 1), 0) && !comes_back(chunk(0, 17), 0) && !comes_back(chunk(1, 0), 0));
    }
}
