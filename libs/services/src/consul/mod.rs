//! Consul's requests and responses, as far as a cluster without Consul can provide them.
//!
//! [`service`] and [`check`] parse their registrations; [`ConsulView`] answers their queries. An answer is a function of
//! the catalogue and of the index returned with it, so one index never stands for two different answers.

mod answer;
mod body;
mod ports;
mod time;

pub use answer::{
    ConsulCatalogService, ConsulCheck, ConsulFilter, ConsulNode, ConsulService, ConsulView, HOST_CHECK,
    NODE_MAINTENANCE, ServiceEntry, check_of, host_check, meta, service_of,
};
pub use body::{CheckUpdate, catalog, catalog_end, check, check_update, service};
pub use ports::named_ports;
pub use time::{duration, span};
