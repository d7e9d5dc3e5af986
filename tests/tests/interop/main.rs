//! Other implementations of our tunnels, and other software on the same host.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod bit_exact;
mod coexistence;
mod devices;
mod interop_kernel;
mod interop_wireguard;
mod uapi;
