//! Public addresses and egress addresses on real daemons, with clients and servers on the hosts' Ethernet segment.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod candidates;
mod egress;
mod failover;
mod networks;
mod public;
mod sharing;
mod site;
mod stalls;
mod witness;
