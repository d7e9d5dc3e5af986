//! The manual: the commands of the README and the guides work as written, and every link resolves.
//!
//! [`overlay_tests::page`] has the conventions that a block of commands follows. `elsewhere.txt` says which other test runs
//! each block that no walk-through does.

mod coverage;
mod defences;
mod lab;
mod links;
mod quick_starts;
mod walks;

pub(crate) use coverage::Elsewhere;
pub(crate) use walks::SIX_GUIDES;
