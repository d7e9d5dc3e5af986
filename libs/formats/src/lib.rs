//! Readers of other programs' formats: nft listings and Kubernetes objects.
//!
//! This crate is pure. It is apart from `wire`, so that following those programs does not rebuild the packet path.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod objects;
pub mod resolv_conf;
pub mod ruleset;
