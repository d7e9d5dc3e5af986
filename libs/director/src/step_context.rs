//! The context in which a part does its step.

use std::time::Instant;

use overlay_routing::gossip::Gossip;

use crate::inputs::{LatestInputs, LocalHostInfo};
use crate::scheduler::StepScheduler;
use crate::{DirectorHost, DirectorOutputs};

/// A part reads the inputs and the time, publishes records to gossip, marks other steps, and adds to the outputs.
pub(crate) struct StepContext<'a> {
    pub(crate) host_info: &'a LocalHostInfo,
    pub(crate) inputs: &'a LatestInputs,
    pub(crate) host: &'a dyn DirectorHost,
    pub(crate) now: Instant,
    pub(crate) unix_ms: u64,
    pub(crate) gossip: &'a mut Gossip,
    pub(crate) scheduler: &'a mut StepScheduler,
    pub(crate) out: &'a mut DirectorOutputs,
}

impl StepContext<'_> {
    /// Whether this host has run long enough to have heard from the members.
    pub(crate) fn has_heard_members(&self) -> bool {
        self.now >= self.host_info.listening_until
    }
}
