//! The cluster's id and maximum size, shared by gossip and the join exchange.

use blake2::{Blake2s256, Digest};

/// The maximum number of members in a cluster.
pub const MAX_MEMBERS: usize = 1024;

/// Derives the 32-byte cluster id from the cluster's name.
#[must_use]
pub fn cluster_id(name: &str) -> [u8; 32] {
    Blake2s256::new().chain_update(b"overlay cluster v1\0").chain_update(name.as_bytes()).finalize().into()
}
