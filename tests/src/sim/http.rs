//! Sites and the mesh on simulated hosts: the real coordinator, between the real director and two model proxies.

#[cfg(test)]
mod controls;
mod daemon;
mod host;
mod invariants;
mod proxy;

pub(crate) use self::host::HttpHost;
pub(crate) use self::invariants::{Expected, Observed};
