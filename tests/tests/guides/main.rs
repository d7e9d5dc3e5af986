//! The manual: the commands of the README and the guides work as written, and every link resolves.
//!
//! [`overlay_tests::page`] has the conventions that a block of commands follows. A block that no walk-through runs must be listed in `not_run.txt`.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod coverage;
mod hosts;
mod links;
mod walks;
