//! The mesh on this host: the task that plans it, the link to the host's mesh proxy, and the names of its clients.

mod keeper;
mod link;
mod naming;
mod state;

pub(crate) use keeper::MeshKeeper;
pub(crate) use state::MeshState;
