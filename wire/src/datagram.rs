//! Sizes that both the gossip envelope and the join exchange inside it depend on.

/// The largest datagram sent: 1,280 (the smallest IPv6 MTU) less IPv6 and UDP headers.
pub const MAX_SENT_BYTES: usize = 1232;
/// Bytes of the Poly1305 tag.
pub(crate) const AEAD_TAG_BYTES: usize = 16;
/// Cleartext bytes before a JOIN's ciphertext: kind, version, ephemeral key, token id, nonce.
pub const JOIN_HEADER_BYTES: usize = 2 + 32 + 8 + 24;
