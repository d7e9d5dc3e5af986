//! The threads that carry packets, and what they use: the TUN device, the underlay's sockets, WireGuard sessions and eBPF programs.
//!
//! The daemon hands workers an immutable [`snapshot`] and talks to them through the bounded queues of [`shared`]. This crate knows
//! neither the daemon nor the host's plumbing.

#![deny(unsafe_code)]

pub mod aes;
pub mod capture;
pub mod clock;
pub mod counters;
pub mod device;
mod ebpf;
pub mod fast_path;
mod flow_events;
pub mod handshake;
pub mod kernel;
#[cfg(test)]
#[path = "../../../tests/support/manual.rs"]
mod manual;
pub mod mapped;
pub mod neighbours;
pub mod netlink;
mod offers;
pub mod pages;
pub mod peers;
pub mod ping;
pub mod pod_drops;
pub mod probe;
pub mod shared;
pub mod sibling;
pub mod sizes;
pub mod snapshot;
mod source_port;
pub mod succession;
mod traffic_control;
mod tuntap;
pub mod underlay;
pub mod wireguard;
pub mod worker;
