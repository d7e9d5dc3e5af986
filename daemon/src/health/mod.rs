//! How the daemon reports its own condition: events, metrics and the doctor.

pub mod doctor;
pub mod events;
pub mod metrics;
pub(crate) mod problem_table;
