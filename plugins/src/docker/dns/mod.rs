//! Gives Docker's containers the overlay's names, without any setting in dockerd (ADR 33).
//!
//! The plugin takes a container's queries to 127.0.0.11 inside its network namespace. It asks the daemon on the container's behalf, and
//! leaves all other names to Docker's own resolver.

mod exchange;
mod listeners;
mod recent;
mod redirect;
mod relay;

pub(super) use listeners::{DnsListeners, StoredListeners};
pub use redirect::lacks_owned_tables;
pub(super) use relay::{ClientContainer, DaemonDns, OverlayResolver, start};
