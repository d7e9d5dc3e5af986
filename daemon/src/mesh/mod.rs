//! The mesh on this host: its shared state and file, and the meaning of its tickets.

mod naming;
mod state;
mod tickets;

pub(crate) use state::{FilterState, MeshState};
pub(crate) use tickets::describe_ticket;
