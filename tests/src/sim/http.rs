//! Sites and the mesh on simulated hosts: the real coordinator, between the real director and two model proxies.

mod daemon;
mod host;
mod invariants;
mod proxy;
#[cfg(test)]
mod tests;

pub(crate) use self::host::HttpHost;
pub(crate) use self::invariants::{Expected, Observed};
