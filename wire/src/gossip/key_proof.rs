//! The proof that a sender holds its WireGuard key. It stands in front of a probe or its answer, for hosts with the feature.

/// The first byte of a message with a proof. No kind of message has this number.
const WITH_PROOF: u8 = 28;

/// A MAC that only the owners of the pair's two WireGuard keys can make.
pub type KeyProof = [u8; 16];

/// Appends a proof. The message must follow.
pub fn encode(proof: &KeyProof, out: &mut Vec<u8>) {
    out.push(WITH_PROOF);
    out.extend_from_slice(proof);
}

/// Splits bytes into their proof and their message; `None` if they begin with no proof.
#[must_use]
pub fn split(bytes: &[u8]) -> Option<(&KeyProof, &[u8])> {
    bytes.strip_prefix(&[WITH_PROOF])?.split_first_chunk()
}
