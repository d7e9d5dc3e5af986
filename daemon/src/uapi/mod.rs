//! The WireGuard cross-platform interface (wireguard.com/xplatform): a socket by which `wg` shows this host's peers and
//! changes the foreign ones.
//!
//! Limits: 16 connections, 1 MiB per request, and 5 s each to receive a request, handle it and send the response. The socket has mode
//! 0600. Only root is shown secrets.

mod plan;
mod request;
mod server;
mod show;
mod state;
#[cfg(test)]
mod tests;

use std::path::{Path, PathBuf};

pub(crate) use server::UapiServer;
pub(crate) use state::WgDevice;

use overlay_control::api::Problem;

/// The directory in which `wg` looks for sockets.
const DIRECTORY: &str = "/var/run/wireguard";

/// A problem if users other than root and this daemon may write to the socket directory.
pub(crate) fn exposure() -> Option<Problem> {
    let access = crate::control_socket::AccessControl::new(overlay_forwarder::device::own_uid());
    server::exposure(Path::new(DIRECTORY), access.socket_gid())
}

/// The socket of an interface.
pub(crate) fn socket_path(interface: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{interface}.sock"))
}
