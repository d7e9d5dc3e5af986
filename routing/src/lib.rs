//! Gossip state machine, record store, ownership, and route tables.
//!
//! This crate is pure: it has no sockets, files, threads, clock or ambient randomness. Time and seeds are arguments.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod address_labels;
mod cluster;
mod crypto;
pub mod definitions;
pub mod fib;
pub mod gossip;
pub mod identity;
mod lists;
mod mark;
pub mod membership;
pub mod networks;
pub mod ownership;
mod past_member;
pub mod peering;
pub mod policy;
pub mod relay;
pub mod rib;
mod transmit;
