//! The context in which a part does its step.

use std::time::Instant;

use overlay_routing::gossip::Gossip;

use crate::agenda::Agenda;
use crate::inputs::{Facts, Inputs};
use crate::{Host, Outputs};

/// A part reads the inputs and the time, publishes records to gossip, marks other steps, and adds to the outputs.
pub(crate) struct Turn<'a> {
    pub(crate) facts: &'a Facts,
    pub(crate) inputs: &'a Inputs,
    pub(crate) host: &'a dyn Host,
    pub(crate) now: Instant,
    pub(crate) unix_ms: u64,
    pub(crate) gossip: &'a mut Gossip,
    pub(crate) agenda: &'a mut Agenda,
    pub(crate) out: &'a mut Outputs,
}

impl Turn<'_> {
    /// Whether this host has run long enough to have heard from the members.
    pub(crate) fn has_heard_members(&self) -> bool {
        self.now >= self.facts.listening_until
    }
}
