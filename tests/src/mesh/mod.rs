//! The mesh on real daemons and proxies in namespaces: the lab of its tests, and the figures of `cargo lab soak mesh`.

mod clients;
mod cluster;
mod errors;
mod latency;
mod memory;
mod speed;

use crate::figures::Row;
pub use clients::{Clients, call, is_proxied};
pub use cluster::{HOSTS, Mesh};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "latency", about: "a request takes less time than through two Envoy sidecars", run: latency::run },
    Row { name: "memory", about: "100 clients of 100 services need little memory", run: memory::run },
    Row { name: "errors", about: "clients see little of an instance that answers 503", run: errors::run },
    Row { name: "speed", about: "a service without the switch is as fast as without a mesh", run: speed::run },
];
