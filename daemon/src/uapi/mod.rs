//! The WireGuard cross-platform interface (wireguard.com/xplatform): a socket by which `wg` shows this host's peers and
//! changes the foreign ones.
//!
//! Bounds: 16 connections, 1 MiB per request, 5 s for a request to arrive, to be worked on, and for its answer to be
//! taken. The socket has mode 0600. Secrets are told to root alone.

mod plan;
mod request;
mod server;
mod show;
mod state;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub(crate) use server::Server;
pub(crate) use state::WgDevice;

use overlay_control::api::Problem;

/// Where `wg` looks for sockets.
const DIRECTORY: &str = "/var/run/wireguard";

/// What is wrong with the directory of the sockets, if others than root and this daemon may write there.
pub(crate) fn exposure() -> Option<Problem> {
    let access = crate::control_socket::Access::new(overlay_forwarder::device::own_uid());
    server::exposure(Path::new(DIRECTORY), access.socket_gid())
}

/// The socket of an interface.
pub(crate) fn socket_path(interface: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{interface}.sock"))
}
