//! Keeps the host closed while our nft tables are missing, as after `nft flush ruleset`.
//!
//! The tables mark the packets that they let pass ([`marks`]). Two things outside nftables drop the overlay's packets that have no
//! mark, and both outlast a flush and the daemon:
//!
//! - [`policies`] of the kernel's IPsec framework, for what the host forwards or receives;
//! - [`link_filters`] on each container's link, for what it gets, and for sources that those policies do not cover.
//!
//! ADR 32 has the alternatives.

pub(crate) mod link_filters;
pub(crate) mod marks;
pub(crate) mod policies;
