//! Looks up the addresses of host names, and has the DNS [`client`] that all our programs use.
//!
//! A program that is linked dynamically asks the C library, and so follows `/etc/nsswitch.conf`. A static program must not:
//! the C library would load the host's NSS modules, which are built for another C library and can crash it. So a static
//! program reads `/etc/hosts` and asks the servers of `/etc/resolv.conf` itself.

#![forbid(unsafe_code)]

pub mod client;
mod exchange;
mod files;
mod liveness;
mod stub;
#[cfg(test)]
mod tests;

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};

use crate::files::ResolverSettings;
pub use crate::liveness::ServerLiveness;

/// Why a name has no address.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The C library found none.
    #[error(transparent)]
    System(io::Error),
    /// The text cannot be a name in the DNS.
    #[error("it is not a valid host name")]
    Invalid,
    /// The servers say that the name does not exist, or that it has no address.
    #[error("neither /etc/hosts nor the DNS has an address for it")]
    Unknown,
    /// No server gave a usable answer.
    #[error("the DNS server {server} in /etc/resolv.conf did not respond: {cause}")]
    Unanswered {
        /// The last server that was asked.
        server: IpAddr,
        /// The underlying error.
        cause: io::Error,
    },
}

/// Returns the addresses of a host with `port`, the preferred one first. `host` may also be an address.
///
/// This blocks, for half a minute or longer when no server answers.
///
/// # Errors
/// When the name has no address, or no server answers.
pub fn lookup(host: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    if !cfg!(target_feature = "crt-static") {
        return (host, port).to_socket_addrs().map(Iterator::collect).map_err(LookupError::System);
    }
    if let Some(address) = files::literal(host, port) {
        return Ok(vec![address]);
    }
    let settings = ResolverSettings::parse(&read("/etc/resolv.conf"), read("/proc/sys/kernel/hostname").trim());
    let found = stub::addresses(host, &read("/etc/hosts"), &settings)?;
    Ok(found.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

/// Returns the addresses that `/etc/hosts` gives a name.
#[must_use]
pub fn in_hosts_file(name: &str) -> Vec<IpAddr> {
    files::in_hosts(&read("/etc/hosts"), name.trim_end_matches('.'))
}

fn read(path: &str) -> String {
    String::from_utf8_lossy(&std::fs::read(path).unwrap_or_default()).into_owned()
}
