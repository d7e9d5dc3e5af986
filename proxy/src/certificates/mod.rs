//! Certificates: from files, from an ACME authority, and from the proxies' own authority for inner names.
//!
//! Handshakes read the [`CertificateStore`], and the loop in [`manager`] fills it. That loop reaches the network only through
//! the trait in [`remote`], so tests run it under paused time.
//!
//! The hosts of a proxy *share* their ACME certificates and the inner authority, without a database. Gossip carries
//! only fingerprints and expiry dates, and keys travel over mutual TLS, pinned to keys that the hosts have signed.

mod acme;
mod backoff;
mod challenges;
mod credentials;
mod dns;
mod error;
mod expected;
mod exposure;
mod files;
mod inner;
mod journal;
mod layout;
mod limits;
mod manager;
mod order;
mod pacing;
mod peers;
mod plain;
mod public_pki;
mod ranking;
mod reading;
mod remote;
mod renewal;
mod replication;
mod report;
mod repository;
mod requirements;
mod scheduler;
mod service;
mod store;
#[cfg(test)]
mod tests;
mod watcher;

pub(crate) use peers::PEER_PORT;
pub(crate) use service::{CertificateService, ServiceDependencies};
pub(crate) use store::CertificateStore;
