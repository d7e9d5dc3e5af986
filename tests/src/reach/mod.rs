//! The figures for hosts behind all kinds of routers, measured on real daemons in namespaces. The suite runs some rows small, and
//! `cargo lab soak reach` all in full.

mod moves;
mod nebula;
mod sites;
mod situations;
mod speed;

use crate::figures::Row;
pub use sites::{LISTEN, Sites, configure};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "situations", about: "containers talk in 28 ordinary situations", run: situations::run },
    Row {
        name: "failover",
        about: "a broken path or relay is replaced soon, and the return loses nothing",
        run: moves::failover,
    },
    Row { name: "take-over", about: "a take-over keeps relayed and TCP paths", run: moves::take_over },
    Row { name: "punching", about: "routers without an input filter get a direct path", run: moves::punching },
    Row { name: "near", about: "connections stay at the client's site without zones", run: speed::near },
    Row { name: "speed", about: "a relay carries half of a direct stream, and more than Nebula's", run: speed::run },
];
