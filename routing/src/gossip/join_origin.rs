//! The origin of a request to join.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use overlay_wire::HostId;
use overlay_wire::relay::StreamId;

/// Where a request to join came from, and so where its answer goes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct JoinOrigin {
    pub(super) address: SocketAddr,
    pub(super) path: JoinPath,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinPath {
    /// It arrived at this host, at this address.
    Direct(Option<IpAddr>),
    /// This member passed it on, with this ticket.
    Forwarded(HostId, u64),
}

impl fmt::Display for JoinOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match StreamId::at(self.address) {
            Some(_) => f.write_str("a TCP stream"),
            None => self.address.fmt(f),
        }
    }
}
