//! The daemon as a process: its clock, log, release, and the errors that prevent a start.

pub mod clock;
pub(crate) mod errors;
pub(crate) mod logging;
pub mod release;
