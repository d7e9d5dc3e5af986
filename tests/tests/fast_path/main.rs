//! The kernel's fast path on real daemons: it carries allowed flows, and lets nothing pass that the daemon would stop.
//!
//! A test first proves that the kernel carries its flow ([`site::Site::await_kernel`]). `status` and `flow list` make the daemon
//! review its flows, so a test of what a command stops sends its packets before it asks anything.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod carriage;
mod counters;
mod exemptions;
mod forgery;
mod host;
mod neighbours;
mod packets;
mod pair;
mod restarts;
mod services;
mod site;
mod tcp;
mod unusual;
mod withdrawal;

use std::time::Duration;

/// For what must happen.
const LIMIT: Duration = Duration::from_secs(20);
/// For what must not arrive. The kernel delivers a packet while it is being sent.
const MOMENT: Duration = Duration::from_millis(150);
/// The two hosts that have the fast path in every lab.
const BOTH: &[&str] = &["h1", "h2"];
