//! The daemon as a process: its clock, log, release, and the errors that prevent a start.

pub mod clock;
pub(crate) mod descriptors;
pub(crate) mod errors;
pub(crate) mod last_good;
pub(crate) mod logging;
pub(crate) mod memory;
pub mod release;
pub(crate) mod shutdown;
pub(crate) mod signals;
mod unit;
pub(crate) mod upgrades;
