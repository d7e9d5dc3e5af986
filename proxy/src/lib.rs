//! The HTTP proxy: it terminates TLS, routes requests by their site's rules, and balances them over the instances of services.
//!
//! It has no capabilities, and calls instances from a network namespace of its own, like a container. It gets its tables from overlayd over
//! the control socket, or in Kubernetes from the controller of the Gateways. A change swaps them whole and touches no connection. `overlay-routes` makes the decisions.
//!
//! Some module names need a word of explanation:
//!
//! - `digest`: hashes that are the same in every proxy and every run.
//! - `gateway`: the mode in which the proxy is a pod of a Kubernetes Gateway.
//! - `observe`: metrics, the access log, live streams of requests, and tracing.
//! - `tickets`: the mesh's source addresses that stand for real clients. These are not TLS session tickets.
//! - `transparency`: tests that messages pass through the proxy unchanged, apart from the documented differences.

// Proving `Send` follows a connection through its site and pools into the types of h2.
#![recursion_limit = "256"]
#![forbid(unsafe_code)]

mod certificates;
mod clients;
mod clock;
mod daemon;
mod digest;
mod filters;
mod gateway;
mod observe;
mod process;
mod protocol;
mod request;
mod response;
mod serve;
mod shared;
mod signal;
mod socket;
mod status;
mod storage;
mod stream;
mod tables;
#[cfg(test)]
mod testing;
mod tickets;
mod tls;
#[cfg(test)]
mod transparency;
mod upstream;

pub use process::main;
