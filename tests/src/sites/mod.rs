//! The figures for HTTP sites, measured on real daemons and proxies in namespaces. The suite runs some rows small, and
//! `cargo lab soak sites` all in full.

mod acme;
mod backend;
mod changes;
mod edge;
pub mod http2;
mod message;
mod suites;
mod thousands;
mod zone;

use crate::figures::Row;
pub use acme::{pebble_script, start_pebble};
pub use backend::Backend;
pub use edge::{Edge, HOSTS, Helper, OUTSIDE, PUBLIC, await_problem, connect, metric};
pub use message::{Message, Wire};
pub use zone::{Accounts, DnsAuthority};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row {
        name: "changes",
        about: "new sites work at once, and changes and upgrades fail no request",
        run: changes::run,
    },
    Row { name: "thousands", about: "with 5,000 sites, changes spread and crashes pass quickly", run: thousands::run },
    Row { name: "acme", about: "three proxies order each name once, and renew with any one down", run: acme::run },
    Row { name: "h2spec", about: "the proxy conforms to HTTP/2", run: suites::h2spec },
    Row { name: "autobahn", about: "WebSockets pass the proxy unharmed", run: suites::autobahn },
    Row { name: "cache", about: "the cache passes as many required tests as nginx", run: suites::cache },
];
