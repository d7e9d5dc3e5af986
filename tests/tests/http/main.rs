//! Sites, the mesh and the status page.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

mod apps;
mod mesh;
mod page;
mod sites;
mod ways;
