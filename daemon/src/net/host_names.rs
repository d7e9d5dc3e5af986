//! Looks up host names for tasks, which must not block.

use std::io;
use std::net::SocketAddr;

/// The addresses of a host with `port`. A name is looked up on another thread, and an address needs none.
pub(crate) async fn lookup(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    let host = host.to_owned();
    tokio::task::spawn_blocking(move || overlay_resolver::lookup(&host, port)).await?.map_err(io::Error::other)
}
