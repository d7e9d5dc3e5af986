//! Simulation of whole clusters: the real gossip state machines, directors and coordinators of N hosts under virtual time.
//!
//! One thread, one event queue, one 64-bit seed that decides everything: the same seed gives the same datagrams, byte for
//! byte. [`World`] carries time, hosts and links; [`Referee`] is the reference model that watches every event and stops
//! the run at the first broken invariant; `scenario` holds what is measured. docs/internals/testing.md says what is modelled.

mod calm;
mod cast;
#[cfg(test)]
mod controls;
mod definitions;
mod disk;
mod edge_model;
mod errors;
mod fault;
mod http;
mod http_cluster;
mod liar;
pub(crate) mod link;
mod machine;
mod nat;
mod node;
mod outcome;
mod pod_model;
mod pods;
mod referee;
mod scenario;
mod sealing;
mod start;
mod trace;
mod violation;
mod watch;
mod world;

pub use link::{Delay, Link};
pub use outcome::{Cost, Outcome, Row, percentile};
pub use referee::Referee;
pub use scenario::{Request, SCENARIOS, Scenario, run};
pub use violation::Violation;
pub use world::{Members, Settings, Start, World};
