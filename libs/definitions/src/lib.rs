//! Everything that administrators define for the whole cluster: its file, its stored form, and proposed changes.
//!
//! The crate is pure. The [store](overlay_routing::definitions) saves and exchanges definitions without reading them.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod file;
pub mod proposal;
pub mod stored;
