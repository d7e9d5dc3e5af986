//! The messages by which members compare definitions, fetch them, and take turns at changing them.
//!
//! Version ids form a tree with 16 children per node, by their hexadecimal digits. A node's digest is the XOR of the ids below it.

use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};

use super::{MALFORMED, VersionId, emit, parse};
use crate::codec::{DecodeError, Reader};

/// The most requests in one message.
pub const MAX_REQUESTS: usize = 48;
/// A subtree with more ids than this is described by its children's digests.
pub const MAX_LISTED: usize = 48;
/// The bytes of a version in one chunk.
pub const CHUNK_BYTES: usize = 1024;
/// The space for responses in one message.
const RESPONSE_BYTES: usize = 1100;
/// The number of digits in the longest prefix.
const MAX_DEPTH: u8 = 8;

/// The XOR of a set of version ids.
pub type VersionDigest = [u8; 16];

/// The version ids that begin with the same hexadecimal digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct IdSubtree {
    depth: u8,
    prefix: u32,
}

impl IdSubtree {
    /// All ids.
    pub const ROOT: Self = Self { depth: 0, prefix: 0 };

    /// Returns the number of digits that its ids share.
    #[must_use]
    pub fn depth(self) -> u8 {
        self.depth
    }

    /// Returns its 16 children, or none at the greatest depth.
    pub fn children(self) -> impl Iterator<Item = Self> {
        let count = if self.depth < MAX_DEPTH { 16 } else { 0 };
        (0..count).map(move |digit| Self { depth: self.depth + 1, prefix: self.prefix << 4 | digit })
    }

    /// Returns its lowest and highest id.
    #[must_use]
    pub fn ids(self) -> RangeInclusive<VersionId> {
        let bits = 4 * u32::from(self.depth.min(MAX_DEPTH));
        let first = u128::from(self.prefix).unbounded_shl(128 - bits);
        let last = first | u128::MAX >> bits;
        VersionId(first.to_be_bytes())..=VersionId(last.to_be_bytes())
    }
}

/// A request for a part of a member's definitions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum SyncRequest {
    /// The ids in a subtree.
    List(IdSubtree),
    /// One chunk of an encoded version, by its number.
    Fetch(VersionId, u16),
    /// The time that a trial has left. The trial is named by the end that its versions state.
    Trial(u64),
}

/// The response to a [`SyncRequest`].
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SyncResponse {
    /// The digests of a large subtree's children.
    Digests(Box<[VersionDigest; 16]>),
    /// The ids in a small subtree.
    Ids(Vec<VersionId>),
    /// A chunk of a version.
    Chunk {
        /// The number of chunks in the version.
        count: u16,
        /// This chunk.
        bytes: Vec<u8>,
    },
    /// The member no longer has the version.
    Gone,
    /// The milliseconds until a trial ends, or zero after that; `None` if the member does not know.
    TimeLeft(Option<u32>),
}

/// The reply that an offer asks for.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfferReply {
    /// No reply.
    None,
    /// The receiver's own offer, if its digest differs.
    Offer,
    /// An acknowledgement with this number, once the receiver has all that was offered.
    Receipt(u64),
}

/// A member's acknowledgement of offered definitions, with the outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum OfferAck {
    /// They are on its disk.
    Saved,
    /// They are active, but it cannot write its disk.
    Unsaved,
    /// It has refused some, because it does not know their signer's right or has no room.
    Refused,
}

/// A message about definitions.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum DefinitionMessage {
    /// Gives the digest of all the sender's signed versions. A receiver with another digest fetches what it lacks.
    Offer(VersionDigest, OfferReply),
    /// Confirms the offer with this number.
    Receipt(u64, OfferAck),
    /// Carries a nonce and at most [`MAX_REQUESTS`] requests.
    Requests(u32, Vec<SyncRequest>),
    /// Carries that nonce, and some of the requests with their responses.
    Responses(u32, Vec<(SyncRequest, SyncResponse)>),
    /// Asks for the write lock under a nonce. It is repeated for as long as the sender waits for the lock or holds it.
    Lock(u64),
    /// Says that another member holds the lock.
    Queued(u64),
    /// Grants the lock.
    Granted(u64),
    /// Gives the lock up.
    Unlock(u64),
}

impl DefinitionMessage {
    /// Packs responses into messages that each fit a datagram.
    #[must_use]
    pub fn pack(nonce: u32, responses: Vec<(SyncRequest, SyncResponse)>) -> Vec<Self> {
        let mut messages = Vec::new();
        let mut batch = Vec::new();
        let mut batch_bytes = 0;

        for response in responses {
            let bytes = emit(&response).len();
            if batch_bytes + bytes > RESPONSE_BYTES {
                messages.push(Self::Responses(nonce, std::mem::take(&mut batch)));
                batch_bytes = 0;
            }
            batch.push(response);
            batch_bytes += bytes;
        }

        if !batch.is_empty() {
            messages.push(Self::Responses(nonce, batch));
        }
        messages
    }

    /// Returns its size without the envelope.
    #[must_use]
    pub fn encoded_len(&self) -> usize {
        emit(self).len()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.extend(emit(self));
    }

    pub(crate) fn decode(reader: &mut Reader<'_>) -> Result<Self, DecodeError> {
        match parse(reader.bytes("definition message", reader.rest().len())?)? {
            Self::Requests(_, requests) if requests.len() > MAX_REQUESTS => Err(MALFORMED),
            message => Ok(message),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::gossip::GossipMessage;
    use crate::gossip::envelope::MAX_MESSAGE_BYTES;

    #[test]
    fn largest_messages_fit_a_datagram_and_parse_back() {
        let id = VersionId([0xff; 16]);
        let request = SyncRequest::Fetch(id, u16::MAX);
        let chunk = SyncResponse::Chunk { count: u16::MAX, bytes: vec![0xff; CHUNK_BYTES] };
        let responses = [chunk, SyncResponse::Ids(vec![id; MAX_LISTED]), SyncResponse::Gone];

        let mut messages = DefinitionMessage::pack(u32::MAX, responses.map(|response| (request, response)).to_vec());
        assert_eq!(messages.len(), 2);
        messages.push(DefinitionMessage::Requests(u32::MAX, vec![request; MAX_REQUESTS]));

        for message in messages.into_iter().map(GossipMessage::Definitions) {
            let mut bytes = Vec::new();
            message.encode(&mut bytes);
            assert!(bytes.len() <= MAX_MESSAGE_BYTES);
            assert_eq!(GossipMessage::decode(&bytes), Ok(message));
        }
    }

    #[test]
    fn children_divide_their_parent_without_gaps() {
        let mut parent = IdSubtree::ROOT;
        for _ in 0..MAX_DEPTH {
            let mut next = u128::from_be_bytes(parent.ids().start().0);
            for child in parent.children() {
                assert_eq!(child.ids().start().0, next.to_be_bytes());
                next = u128::from_be_bytes(child.ids().end().0).wrapping_add(1);
            }
            assert_eq!(next.wrapping_sub(1).to_be_bytes(), parent.ids().end().0);
            parent = parent.children().nth(11).unwrap();
        }
        assert_eq!(parent.children().count(), 0);
    }
}
