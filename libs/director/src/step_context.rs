//! The context in which a part does its step.

use std::time::Instant;

use overlay_definitions::older::ExchangeContext;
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
    /// Lends out what the exchange of records with older members needs.
    pub(crate) fn exchange(&mut self) -> ExchangeContext<'_> {
        let has_heard_members = self.has_heard_members();
        ExchangeContext {
            gossip: self.gossip,
            config: &self.host_info.config,
            now: self.now,
            unix_ms: self.unix_ms,
            has_heard_members,
        }
    }

    /// Whether this host has run long enough to have heard from the members.
    pub(crate) fn has_heard_members(&self) -> bool {
        self.now >= self.host_info.listening_until
    }
}
