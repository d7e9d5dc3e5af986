//! Sockets, name handling and quotas that several tasks share.

pub(crate) mod gossip_sockets;
pub(crate) mod host_header;
pub(crate) mod host_names;
pub(crate) mod nat64;
pub(crate) mod quota;
