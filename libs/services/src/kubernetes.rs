//! The Services of a Kubernetes cluster, as one node knows them: the tables, how they arrive, and which endpoints a port leads to.

mod policies;
mod receiver;
mod tables;
mod targets;

#[cfg(test)]
mod tests;

pub use receiver::{ReceiveError, TableReceiver};
pub use tables::{KubernetesTables, MAX_ENTRIES};
pub use targets::{FlowEligibility, PortTarget};
