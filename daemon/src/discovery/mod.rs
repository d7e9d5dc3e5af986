//! How containers and clients find each other: the server of names and the registry of services.

pub(crate) mod consul_agent;
pub mod names;
pub mod services;
