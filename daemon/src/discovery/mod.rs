//! Service discovery: the DNS server and the service registry.

pub(crate) mod consul_agent;
pub mod names;
pub mod services;
