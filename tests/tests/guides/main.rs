//! The manual: the commands of the README and the guides work as written, and every link resolves.
//!
//! [`overlay_tests::page`] has the conventions that a block of commands follows. `elsewhere.txt` says which other test runs
//! each block that no walk-through does.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod coverage;
mod hosts;
mod lab;
mod links;
mod walks;
