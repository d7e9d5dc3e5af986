//! Socket and name handling that several tasks share.

pub(crate) mod gossip_sockets;
pub(crate) mod host_header;
pub(crate) mod host_names;
