//! Turns network policies, and the namespaces, nodes and pods that they select, into overlayd's policy tables. Nothing here does
//! input or output, or reads a clock.
//!
//! [`Object`] judges one object by itself. [`PolicyStore`] holds the results, and holds a new pod back until it is released.

mod batch;
mod budget;
mod edge;
mod list;
mod object;
mod store;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use batch::Batch;
pub(crate) use list::{Census, Scope, WatchUpdate};
pub(crate) use object::{Object, Reduce, key_of};
pub(crate) use store::{PolicyStore, Source};
