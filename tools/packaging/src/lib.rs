//! Builds the programs, and packs them into the container image that users run.
//!
//! `cargo lab image` and the tests' Kubernetes clusters both get the image from here.

pub mod binaries;
pub mod debian;
pub mod image;
pub mod platform;
pub mod process;
pub mod progress;
