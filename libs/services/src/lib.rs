//! Services and names: the catalogue of the cluster, health checks, the answers of the domain name system, and what
//! clients of Consul and Prometheus send and expect.
//!
//! The crate is pure. The daemon builds a [`DnsZone`] and passes in the bytes of a query; it gets back bytes to send, or
//! learns that the query is for another server. The `domain` crate parses and emits messages. No query makes this crate
//! panic, and no answer is larger than the client accepts.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

mod addresses;
mod answer;
pub mod assembly;
pub mod catalogue;
pub mod consul;
pub mod edge;
pub mod eureka;
mod forward;
mod guard;
pub mod health;
pub mod kubernetes;
pub mod lifecycle;
pub mod locality;
mod networks;
pub mod prometheus;
pub mod registrant;
mod response_cache;
mod reverse;
mod service_names;
mod watch;
mod zone;

pub use addresses::NameAddresses;
pub use answer::{
    DnsTransport, MAX_TCP_BYTES, QueryClient, QueryOutcome, answer, answer_from_other_networks, failure, relayed_for,
};
pub use catalogue::Catalogue;
pub use forward::{
    DnsQuestion, NAME_BITS_BYTES, address_query, as_asked, is_answer, is_spelled_alike, query_key, question, with_case,
    with_id,
};
pub use response_cache::DnsResponseCache;
pub use service_names::ServiceDnsData;
pub use watch::{IndexedCatalogue, WatchScope};
pub use zone::{DnsZone, MoveKind, NameMove, NameWatch, NamedContainer, ZoneError, ZoneLookup};
