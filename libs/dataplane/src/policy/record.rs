//! Records of the rules' decisions: a count for every rule, and an event for rules that ask for one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use overlay_wire::policy::FilterAction;

use super::FlowTuple;
use super::flow_events::FlowEventLog;
use crate::introductions::LabelIntroductions;

/// Events kept until they are taken.
const MAX_EVENTS: usize = 64;
/// Flows offered to the fast path until they are taken: more than one iteration of a worker usually finds.
const MAX_OFFERS: usize = 256;

/// The counter that gives each rule list its id.
static LISTS: AtomicU64 = AtomicU64::new(0);

/// Hit counts per rule, shared by all policies compiled from the same list.
#[derive(Clone, Debug, Default)]
pub(super) struct RuleHits {
    /// The id of the rule list.
    pub(super) list: u64,
    counts: Arc<[AtomicU64]>,
}

impl RuleHits {
    pub(super) fn new(rules: usize) -> Self {
        let list = LISTS.fetch_add(1, Ordering::Relaxed) + 1;
        Self { list, counts: (0..rules).map(|_| AtomicU64::new(0)).collect() }
    }

    pub(super) fn add(&self, rule: u32) {
        if let Some(count) = self.counts.get(rule as usize) {
            count.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn read(&self) -> Vec<u64> {
        self.counts.iter().map(|count| count.load(Ordering::Relaxed)).collect()
    }
}

/// A decision by a rule with `log` or `audit`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RuleEvent {
    /// The rule's index, counted from 0, in its list.
    pub rule: u32,
    /// The id of that list: [`CompiledPolicy::list`](super::CompiledPolicy::list).
    pub list: u64,
    /// The flow that was decided.
    pub tuple: FlowTuple,
    /// The decision.
    pub action: FilterAction,
    /// The rule has the option `log`.
    pub log: bool,
    /// The rule has the option `audit`.
    pub audit: bool,
}

/// One worker's filter events, in fixed memory. When it is full, further events are only counted.
#[derive(Debug)]
pub(crate) struct RuleLog {
    events: Vec<RuleEvent>,
    suppressed: u64,
    pub(crate) introductions: LabelIntroductions,
    pub(crate) flow_events: FlowEventLog,
    /// Flows that the kernel could carry.
    pub(crate) offers: Vec<FlowTuple>,
}

impl RuleLog {
    pub(crate) fn new() -> Self {
        Self {
            events: Vec::with_capacity(MAX_EVENTS),
            suppressed: 0,
            introductions: LabelIntroductions::new(),
            flow_events: FlowEventLog::new(),
            offers: Vec::with_capacity(MAX_OFFERS),
        }
    }

    /// Notes a flow for the fast path. One that does not fit is offered again later.
    pub(crate) fn offer(&mut self, tuple: FlowTuple) {
        if self.offers.len() < MAX_OFFERS {
            self.offers.push(tuple);
        }
    }

    pub(crate) fn push(&mut self, event: RuleEvent) {
        if self.events.len() < MAX_EVENTS {
            self.events.push(event);
        } else {
            self.suppressed += 1;
        }
    }

    /// Moves the events to `out`; returns how many had no room since last asked.
    pub(crate) fn take(&mut self, out: &mut Vec<RuleEvent>) -> u64 {
        out.append(&mut self.events);
        std::mem::take(&mut self.suppressed)
    }
}
