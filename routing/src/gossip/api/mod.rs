//! The methods of [`Gossip`](super::Gossip): its interface, and the steps that involve more than one component.
//!
//! The components are the fields of `Gossip`, and hold all state. These methods fix the order in which they are called, and pass results
//! from one to the next. Each module here has the methods for one subject.

mod certificates;
mod containers;
mod definitions;
mod documents;
mod edge;
mod endpoint_names;
mod in_memory;
mod inbound;
mod keys;
mod labels;
mod members;
mod pods;
mod policy;
mod reachability;
mod records;
mod recovery;
mod relays;
mod report;
mod take_over;
mod timers;

pub use documents::GossipShortfalls;
pub(super) use recovery::FormerMemberCalls;
