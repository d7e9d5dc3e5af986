//! Certificates: from files, from an ACME authority, and from the proxies' own authority for inner names.
//!
//! The hosts of a proxy share them without a store. Gossip carries only fingerprints and expiry dates, and keys travel over mutual TLS,
//! pinned to keys that the hosts have signed.

mod acme;
mod expected;
mod files;
mod inner;
mod layout;
mod manager;
mod order;
mod peers;
mod ranking;
mod store;

pub(crate) use manager::{Keeper, Parts};
pub(crate) use peers::PEER_PORT;
pub(crate) use store::Store;
