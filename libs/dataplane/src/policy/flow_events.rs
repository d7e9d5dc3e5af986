//! Notes new flows and dropped packets, for `flow watch` and for the [`history`](crate::history) of a Kubernetes node.
//!
//! Each worker has two tables of fixed size, which it hands over a moment after their first entry. Drops have their own, so that a
//! flood of them hides no flow. What does not fit is counted.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::pod_policy::CompiledPodPolicy;
use super::{CompiledPolicy, DecidedBy, DefaultReason, FilterDecision, FlowTuple};
use crate::DropReason;
use crate::end::EndClass;

/// How long flow events are collected before they are handed over.
pub const FLOW_EVENT_DELAY: Duration = Duration::from_millis(100);
/// Different flows in one batch: 10,000 a second for each worker.
const CAPACITY: usize = 1024;
/// The index is at most half full, so a search takes few steps.
const SLOTS: usize = 2 * CAPACITY;
/// The most steps of a search, whatever tuples a sender chooses.
const MAX_STEPS: usize = 32;
/// Sources are hashed to this many counters.
const SOURCES: usize = 64;
/// Once half of the table is used, a source with this many entries gets no more.
const SOURCE_SHARE: u16 = 64;

/// The kind of policy that decides a flow.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum DecidingPolicy {
    /// It passes if the pod policy allows it.
    Gates,
    /// The overlay's own rules or their default decide it, whatever Kubernetes' policies say.
    Rules,
}

/// The filter's decision on a new flow.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlowDecision {
    /// The decision.
    pub decision: FilterDecision,
    /// The id of the list in which its rule stands: [`CompiledPolicy::list`].
    pub list: u64,
    /// The kind of policy that made it.
    pub decider: DecidingPolicy,
}

/// Flows or packets that differ only in their source ports, and had the same outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PacketEvent<Fate> {
    /// The first of them.
    pub tuple: FlowTuple,
    /// The decision, or the reason for the drop.
    pub fate: Fate,
    /// How many there were. A denied flow counts with each attempt.
    pub count: u32,
}

/// The flows and drops that one worker saw within [`FLOW_EVENT_DELAY`].
#[derive(Debug, Default)]
pub struct FlowEventBatch {
    /// A node's pod policy at the first flow, which still includes pods that have since ended.
    pub gates: Option<Arc<CompiledPodPolicy>>,
    /// The flow events of new flows, allowed or not.
    pub sightings: Vec<PacketEvent<FlowDecision>>,
    /// How many more flows did not fit.
    pub missed: u64,
    /// The other packets that were dropped.
    pub drops: Vec<PacketEvent<DropReason>>,
    /// How many more of those did not fit.
    pub missed_drops: u64,
}

impl FlowEventBatch {
    /// How many flows it stands for.
    #[must_use]
    pub fn flows(&self) -> u64 {
        self.missed + self.sightings.iter().map(|event| u64::from(event.count)).sum::<u64>()
    }
}

/// One worker's flow events.
#[derive(Debug)]
pub(crate) struct FlowEventLog {
    /// Set by the first flow event of a batch.
    due_at: Option<Instant>,
    pod_policy: Option<Arc<CompiledPodPolicy>>,
    flows: Box<EventTable<FlowDecision>>,
    drops: Box<EventTable<DropReason>>,
    /// The reason for which the flow that was noted last is about to be dropped. That drop is not noted again.
    denied: Option<DropReason>,
}

impl FlowEventLog {
    pub(crate) fn new() -> Self {
        Self { due_at: None, pod_policy: None, flows: EventTable::new(), drops: EventTable::new(), denied: None }
    }

    /// Notes a new flow, unless it waits for labels.
    #[inline]
    pub(crate) fn note(
        &mut self,
        policy: &CompiledPolicy,
        tuple: &FlowTuple,
        decided: (FilterDecision, (EndClass, EndClass)),
        now: Instant,
    ) {
        let (decision, ends) = decided;
        let Some(decider) = policy.decider(tuple, decision, ends) else { return };
        if self.pod_policy.is_none() {
            self.pod_policy.clone_from(&policy.pod_policy);
        }
        self.denied = (!decision.allows()).then(|| decision.drop_reason());
        self.due_at.get_or_insert_with(|| now + FLOW_EVENT_DELAY);
        self.flows.insert(tuple, FlowDecision { decision, list: policy.list(), decider });
    }

    pub(crate) fn note_drop(&mut self, tuple: &FlowTuple, reason: DropReason, now: Instant) {
        if self.denied.take() != Some(reason) {
            self.due_at.get_or_insert_with(|| now + FLOW_EVENT_DELAY);
            self.drops.insert(tuple, reason);
        }
    }

    #[inline]
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.due_at
    }

    /// Takes the batch if it is due.
    #[inline]
    pub(crate) fn take(&mut self, now: Instant) -> Option<FlowEventBatch> {
        self.due_at.take_if(|due| *due <= now)?;
        let ((sightings, missed), (drops, missed_drops)) = (self.flows.take(), self.drops.take());
        Some(FlowEventBatch { gates: self.pod_policy.take(), sightings, missed, drops, missed_drops })
    }
}

impl CompiledPolicy {
    /// The kind of policy that made a decision; `None` while labels are missing.
    pub(crate) fn decider(
        &self,
        tuple: &FlowTuple,
        decision: FilterDecision,
        (from, to): (EndClass, EndClass),
    ) -> Option<DecidingPolicy> {
        let is_up_to_pod_policy = match decision.by {
            DecidedBy::Labels { .. } | DecidedBy::PodLabels(_) => return None,
            DecidedBy::Rule(_) | DecidedBy::Default(DefaultReason::Hosts | DefaultReason::Node) => false,
            DecidedBy::Default(_) => decision.allows(),
            DecidedBy::Gate(_) => self.default_decision(tuple, from, to).allows(),
        };
        Some(if is_up_to_pod_policy { DecidingPolicy::Gates } else { DecidingPolicy::Rules })
    }
}

#[derive(Debug)]
struct EventTable<Fate> {
    entries: Vec<PacketEvent<Fate>>,
    /// The position of an entry plus one; zero in a free slot.
    index: [u16; SLOTS],
    by_source: [u16; SOURCES],
    missed: u64,
}

impl<Fate: Copy + Eq> EventTable<Fate> {
    fn new() -> Box<Self> {
        Box::new(Self { entries: Vec::with_capacity(CAPACITY), index: [0; SLOTS], by_source: [0; SOURCES], missed: 0 })
    }

    fn insert(&mut self, tuple: &FlowTuple, fate: Fate) {
        let source = mix(fold(tuple.src));
        let traffic = u64::from(tuple.protocol) << 16 | u64::from(tuple.dst_port);
        let hash = mix(mix(source ^ fold(tuple.dst)) ^ traffic) as usize;
        for step in 0..MAX_STEPS {
            let slot = &mut self.index[hash.wrapping_add(step) % SLOTS];
            match slot.checked_sub(1).and_then(|position| self.entries.get_mut(usize::from(position))) {
                Some(entry) if entry.fate == fate && are_alike(&entry.tuple, tuple) => {
                    entry.count = entry.count.saturating_add(1);
                    return;
                }
                Some(_) => {}
                None => {
                    let (used, own) = (self.entries.len(), &mut self.by_source[source as usize % SOURCES]);
                    if used == CAPACITY || used >= CAPACITY / 2 && *own >= SOURCE_SHARE {
                        break;
                    }
                    self.entries.push(PacketEvent { tuple: *tuple, fate, count: 1 });
                    (*slot, *own) = (used as u16 + 1, *own + 1);
                    return;
                }
            }
        }
        self.missed += 1;
    }

    fn take(&mut self) -> (Vec<PacketEvent<Fate>>, u64) {
        let flow_events = self.entries.clone();
        self.entries.clear();
        (self.index, self.by_source) = ([0; SLOTS], [0; SOURCES]);
        (flow_events, std::mem::take(&mut self.missed))
    }
}

/// Whether the pod policy treats two flows alike. It does not look at the source port.
fn are_alike(one: &FlowTuple, other: &FlowTuple) -> bool {
    FlowTuple { src_port: other.src_port, ..*one } == *other
}

fn fold(address: IpAddr) -> u64 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => mix((u128::from(v6) >> 64) as u64) ^ u128::from(v6) as u64,
    }
}

/// Fibonacci hashing, with the well-mixed high half moved down.
fn mix(value: u64) -> u64 {
    value.wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(32)
}
