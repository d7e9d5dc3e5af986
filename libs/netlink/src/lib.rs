//! Netlink framing and a blocking client (netlink(7)). Callers parse the bodies of messages themselves.

#![forbid(unsafe_code)]

mod client;
mod message;

pub use client::{DumpRetries, NetlinkClient};
pub use message::{NetlinkMessage, NetlinkRequest, attribute, each_attribute, messages, number, put, text};
