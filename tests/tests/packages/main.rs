//! The image, and the manual that ships with the packages.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod guides;
mod image;
