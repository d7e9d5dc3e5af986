//! Network policies: random ones, a reference model that judges them, and what tests and rows do with them on a real cluster.

pub(super) mod cost;
pub(super) mod delay;
pub mod generator;
pub mod model;
pub mod probe;
mod schema;
pub mod stage;
pub mod starts;
pub mod store;
