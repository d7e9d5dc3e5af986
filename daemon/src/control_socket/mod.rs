//! The control socket: accepts callers, checks who they are, reads requests and gives them to the [`Backend`].
//!
//! Bounds: 64 connections, 48 of them for those who may only look and 24 for one of these, 1 MiB per request, 5 s to send a request once begun, 5 s to take an answer, 60 s idle. A caller
//! that follows events and reads too slowly is told so and closed. The backend decides what requests mean; this module
//! decides only who may make them.

pub(crate) mod access;
mod places;
mod server;
pub(crate) mod socket_file;
#[cfg(test)]
mod tests;

pub(crate) use access::{Access, Caller};
pub(crate) use server::{Backend, Batches, NoBatches, Server};
