//! How the daemon reports its own condition: events, metrics and the doctor.

pub(crate) mod doctor;
pub(crate) mod events;
pub(crate) mod metrics;
pub(crate) mod problem_table;
