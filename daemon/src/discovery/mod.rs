//! Service discovery: the DNS server and the service registry.

pub(crate) mod consul_agent;
pub(crate) mod names;
pub(crate) mod services;
