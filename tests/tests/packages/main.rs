//! The ways to get and try the product: the image, the manual's guides and the lab.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod fresh_hosts;
mod guides;
mod image;
mod lab_commands;
