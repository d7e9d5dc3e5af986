//! The input and output of edge addresses: the elections on the links, and the file of definitions. The director decides the rest.

mod links;
mod state;
mod threads;

pub(crate) use state::EdgeState;
pub(crate) use threads::{AnnouncedAddresses, ElectionThreads};
