//! The control socket: accepts callers, checks who they are, reads requests and passes them to the [`RequestHandler`].
//!
//! Limits: 256 connections, of which read-only users get 48 in total and 24 each; 1 MiB per request, or 16 MiB of definitions;
//! 5 s to finish sending a request; 5 s to read a response; 60 s idle. A caller that follows events and reads too slowly gets an
//! error and is disconnected. The backend decides what requests mean; this module only decides who may make them.
//!
//! A caller for whom there is no room gets `BUSY`, and its connection is closed. That tells it that it may repeat its request.

pub(crate) mod access;
mod limits;
mod loopback;
mod server;
pub(crate) mod socket_file;
#[cfg(test)]
mod tests;

pub(crate) use access::{AccessControl, PeerCredentials};
pub(crate) use server::{CaptureBatches, ControlServer, NoCapture, RequestHandler};
