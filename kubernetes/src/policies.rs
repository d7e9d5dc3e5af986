//! Turns network policies, and the namespaces, nodes and pods that they select, into overlayd's policy tables. Nothing here does
//! input or output, or reads a clock.
//!
//! [`ReducedObject`] judges one object by itself. [`PolicyStore`] holds the results, and holds a new pod back until it is released.

mod batch;
mod budget;
mod edge;
mod list;
mod object;
mod store;
#[cfg(test)]
pub(crate) mod tests;

pub(crate) use batch::PolicyBatch;
pub(crate) use list::{ListScope, VersionListing, WatchUpdate};
pub(crate) use object::{ReduceForPolicies, ReducedObject, key_of};
pub(crate) use store::{PodDependency, PolicyStore};
