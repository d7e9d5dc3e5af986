//! The bodies of the records about edge addresses. Each kind is a map that is spread over chunks.
//!
//! A body is its version and the chunk's entries, encoded like those of [`super::services`].

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::chunks::{self, ChunkLimits, ChunkPlacement};
use super::document::ShardLimits;
use super::record::{MAX_BODY_BYTES, RecordKind};
use super::services::{decode, encode, len_of};
use crate::codec::DecodeError;
use crate::edge::{EdgeRole, is_announceable};

const VERSION: u8 = 1;

/// A map that a host publishes.
pub trait PublishedTable {
    /// The kind of its records.
    const KIND: RecordKind;
    /// The most shards of one host.
    const SHARDS: ShardLimits = ShardLimits::known(Self::KIND);
    /// The key of an entry.
    type Key: Ord + Clone + Serialize + DeserializeOwned;
    /// The value of an entry.
    type Value: Eq + Clone + Serialize + DeserializeOwned;

    /// Whether an entry is well formed.
    fn is_valid(key: &Self::Key, value: &Self::Value) -> bool;

    /// Reads a body.
    ///
    /// # Errors
    /// When the bytes are not exactly what [`PublishedTable::bodies`] emits, or an entry is invalid.
    fn decode(body: &[u8]) -> Result<BTreeMap<Self::Key, Self::Value>, DecodeError> {
        let entries: BTreeMap<Self::Key, Self::Value> = decode(VERSION, body)?;
        let is_valid = entries.iter().all(|(key, value)| Self::is_valid(key, value));
        if is_valid { Ok(entries) } else { Err(DecodeError::Value { field: "edge address" }) }
    }

    /// The bodies for these entries, given the `previous` chunks. An empty chunk has an empty body.
    fn bodies(
        previous: Vec<BTreeMap<Self::Key, Self::Value>>,
        desired: &BTreeMap<Self::Key, Self::Value>,
    ) -> ChunkPlacement<Vec<u8>> {
        let limits = ChunkLimits { bytes: MAX_BODY_BYTES - 3, entries: usize::MAX, pieces: Self::SHARDS };
        let placed = chunks::place(previous.into_iter(), desired, limits, |key, value| len_of(&(key, value)));
        placed.map(|chunk| encode(VERSION, &chunk).ok().filter(|_| !chunk.is_empty()).unwrap_or_default())
    }
}

/// The edge addresses that a host could announce, and its role for each.
#[derive(Debug)]
pub struct EdgeRoles;

impl PublishedTable for EdgeRoles {
    const KIND: RecordKind = RecordKind::EDGE_STANCES;
    type Key = IpAddr;
    type Value = EdgeRole;

    fn is_valid(address: &IpAddr, _: &EdgeRole) -> bool {
        is_announceable(*address)
    }
}

/// A host's containers that leave through a gateway, each with its egress addresses.
#[derive(Debug)]
pub struct EgressSources;

impl PublishedTable for EgressSources {
    const KIND: RecordKind = RecordKind::EGRESS_SOURCES;
    type Key = IpAddr;
    type Value = BTreeSet<IpAddr>;

    fn is_valid(container: &IpAddr, addresses: &BTreeSet<IpAddr>) -> bool {
        addresses.iter().all(|address| address.is_ipv4() == container.is_ipv4())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::edge::MAX_ADDRESSES;

    #[test]
    fn all_addresses_of_a_cluster_fit_and_come_back() {
        let address = |n: usize| IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n as u16]);
        let desired = (0..MAX_ADDRESSES).map(|n| (address(n), EdgeRole::Blocked { by: [2; 6] })).collect();
        let ChunkPlacement { pieces: bodies, left_out } = EdgeRoles::bodies(Vec::new(), &desired);
        let read: BTreeMap<_, _> = bodies.iter().flat_map(|body| EdgeRoles::decode(body).unwrap()).collect();
        assert_eq!((read, left_out), (desired, 0));
    }

    proptest! {
        #[test]
        fn any_bytes_decode_or_are_refused(rest in proptest::collection::vec(0u8..8, 0..48)) {
            let body = [&[VERSION][..], &rest].concat();
            let _ = (EdgeRoles::decode(&body), EgressSources::decode(&body));
        }
    }
}
