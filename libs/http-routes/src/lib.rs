//! HTTP routes: what a site is, and every decision about a request that needs no input or output.
//!
//! The crate is pure. The proxy, `overlayctl trace` and the daemon share it, so they cannot disagree about a request. Matches, filters
//! and precedence follow the Kubernetes Gateway API. A request is [normalised](normalise) only as far as a rule depends on its form.

#![forbid(unsafe_code)]
#![cfg_attr(not(test), deny(clippy::disallowed_methods, clippy::disallowed_types))]

pub mod access;
pub mod admission;
pub mod backend_url;
pub mod balance;
pub mod cache;
pub mod claims;
pub mod closed;
pub mod compose;
pub mod cors;
mod entry;
pub mod file;
pub mod forwarded;
pub mod gateway;
pub mod guards;
pub mod headers;
pub mod jwt;
mod keys;
pub mod kubernetes;
pub mod limit;
pub mod location;
#[cfg(test)]
#[path = "../../../tests/support/manual.rs"]
mod manual;
pub mod matching;
pub mod mesh;
pub mod names;
pub mod nginx;
pub mod normalise;
pub mod password;
pub mod pem;
pub mod placeholder;
pub mod printable;
pub mod proxy;
pub mod proxy_protocol;
pub mod public_names;
mod readings;
mod reason;
pub mod respond;
pub mod rewrite;
pub mod rule;
pub mod site;
pub mod site_urls;
pub mod values;
pub mod variables;

pub use proxy::ProxyDefinition;
pub use reason::Reason;
pub use rule::Rule;
pub use site::Site;
pub use values::ValidationError;
