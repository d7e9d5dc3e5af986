//! The parts that `overlay-lab` shares with `overlay-bench`: preparing the machine, and writing results.

pub mod machine;
pub mod packages;
pub mod record;
pub mod rights;
pub mod signals;
pub mod statistics;
pub mod table;
