//! The figures for restarts and take-overs, measured on real daemons in namespaces. The suite runs each row small, and `cargo lab soak
//! restart` in full.

mod failures;
mod kills;
mod relay;
mod site;
mod take_overs;

use crate::figures::Row;
pub use relay::Relay;
pub use site::{Losses, Site};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "kills", about: "traffic is back soon after a daemon was killed", run: kills::run },
    Row { name: "wireguard", about: "take-overs over WireGuard lose nothing", run: take_overs::wireguard },
    Row { name: "ipip", about: "take-overs over IPIP lose nothing", run: take_overs::ipip },
    Row { name: "pause", about: "a take-over with many flows hardly pauses", run: take_overs::pause },
    Row { name: "successor", about: "a successor that dies at any step breaks no connection", run: failures::run },
];
