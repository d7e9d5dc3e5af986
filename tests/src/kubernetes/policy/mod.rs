//! Network policies: random ones, a reference model that judges them, and what tests and rows do with them on a real cluster.

pub mod generator;
pub mod model;
mod schema;
pub mod store;
