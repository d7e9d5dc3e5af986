//! Byte formats and shared value types of the overlay network.
//!
//! This crate is pure: it has no sockets, clock, threads or ambient randomness. Every decoder is total: it returns a
//! value or an error, never panics, and allocates nothing before lengths are validated.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod bucket;
pub mod checksum;
pub mod codec;
pub mod crc32c;
mod datagram;
pub mod device;
mod dns_label;
pub mod dns_relay;
pub mod ecn;
pub mod edge;
mod encapsulation;
pub mod envelope;
pub mod fragment;
pub mod gossip;
pub mod grant;
pub mod gre;
pub mod icmp;
mod id;
pub mod ipip;
pub mod kubernetes;
pub mod lanes;
pub mod loopback_relay;
pub mod membership;
pub mod mesh;
pub mod metadata;
pub mod mss;
pub mod neighbour;
pub mod offload;
pub mod packet;
pub mod policy;
pub mod prefix;
pub mod relay;
pub mod release;
pub mod replay;
pub mod rewrite;
pub mod service;
mod shell;
pub mod ttl;

pub use encapsulation::{Cipher, Encapsulation, Mtu};
pub use gossip::definition;
pub use id::{HostId, PeerIndex};
pub use prefix::Prefix;
pub use shell::ShellWord;
