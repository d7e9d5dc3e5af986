//! The input and output of edge addresses: the elections on the links, and the file of definitions. The director decides the rest.

mod links;
mod neighbours;
mod state;

pub(crate) use neighbours::{EdgeTerms, ElectionThreads};
pub(crate) use state::EdgeState;
