//! What clients of Consul send and expect, as far as a cluster without Consul can give it.
//!
//! [`service`] and [`check`] read what they register; [`Reader`] gives the answers to what they ask. An answer is a function of
//! the catalogue and of the number it is given with, so that one number never stands for two answers.

mod answer;
mod body;
mod ports;
mod time;

pub use answer::{
    CatalogService, Check, Filter, HOST_CHECK, NODE_MAINTENANCE, Node, Reader, Service, ServiceEntry, Weights,
    check_of, host_check, meta, service_of,
};
pub use body::{CheckUpdate, catalog, catalog_end, check, service, told};
pub use ports::named_ports;
pub use time::{duration, span};
