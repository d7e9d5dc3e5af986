//! Notes the new flows of a Kubernetes node, for the [`history`](crate::history).
//!
//! Each worker has a table of fixed size, which it hands over a moment after its first entry. The table is allocated
//! for the first flow, so a host without gates has none. Flows that do not fit are counted.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::gates::Gates;
use super::{CompiledPolicy, DecidedBy, Decision, Grounds, Tuple};
use crate::end::End;

/// How long sightings are collected before they are handed over.
pub const SIGHTING_DELAY: Duration = Duration::from_millis(100);
/// Different flows in one batch: 10,000 a second for each worker, in 48 KiB.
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
pub enum Decider {
    /// It passes if the gates let it.
    Gates,
    /// The overlay's own rules or their default decide it, whatever Kubernetes' policies say.
    Rules,
}

/// Flows that differ only in their source ports.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Sighting {
    /// The first of them.
    pub tuple: Tuple,
    /// The source of the decision.
    pub decider: Decider,
    /// How many there were. A denied flow counts with each attempt.
    pub count: u32,
}

/// The flows that one worker saw within [`SIGHTING_DELAY`].
#[derive(Debug)]
pub struct SightingBatch {
    /// The gates at the first sighting, which still include pods that have since ended.
    pub gates: Arc<Gates>,
    /// The flows.
    pub sightings: Vec<Sighting>,
    /// How many more flows did not fit.
    pub missed: u64,
}

impl SightingBatch {
    /// How many flows it stands for.
    #[must_use]
    pub fn flows(&self) -> u64 {
        self.missed + self.sightings.iter().map(|sighting| u64::from(sighting.count)).sum::<u64>()
    }
}

/// One worker's sightings.
#[derive(Debug, Default)]
pub(crate) struct Sightings {
    /// Set by the first sighting of a batch: the gates then, and when the batch is due.
    open: Option<(Arc<Gates>, Instant)>,
    table: Option<Box<Table>>,
}

impl Sightings {
    /// Notes a new flow, unless there are no gates or the flow waits for labels.
    #[inline]
    pub(crate) fn note(&mut self, policy: &CompiledPolicy, tuple: &Tuple, ruled: (Decision, (End, End)), now: Instant) {
        let Some(gates) = &policy.gates else { return };
        let Some(decider) = policy.decider(tuple, ruled.0, ruled.1) else { return };
        self.open.get_or_insert_with(|| (Arc::clone(gates), now + SIGHTING_DELAY));
        self.table.get_or_insert_with(Table::new).insert(tuple, decider);
    }

    #[inline]
    pub(crate) fn due_at(&self) -> Option<Instant> {
        self.open.as_ref().map(|(_, due)| *due)
    }

    /// Takes the batch if it is due.
    #[inline]
    pub(crate) fn take(&mut self, now: Instant) -> Option<SightingBatch> {
        let (gates, _) = self.open.take_if(|(_, due)| *due <= now)?;
        Some(self.table.as_mut()?.take(gates))
    }
}

impl CompiledPolicy {
    /// The kind of policy that made a decision; `None` while labels are missing.
    pub(crate) fn decider(&self, tuple: &Tuple, decision: Decision, (from, to): (End, End)) -> Option<Decider> {
        let is_up_to_gates = match decision.by {
            DecidedBy::Labels { .. } | DecidedBy::PodLabels(_) => return None,
            DecidedBy::Rule(_) | DecidedBy::Default(Grounds::Hosts | Grounds::Node) => false,
            DecidedBy::Default(_) => decision.allows(),
            DecidedBy::Gate(_) => self.by_default(tuple, from, to).allows(),
        };
        Some(if is_up_to_gates { Decider::Gates } else { Decider::Rules })
    }
}

#[derive(Debug)]
struct Table {
    entries: Vec<Sighting>,
    /// The place of an entry plus one; zero in a free slot.
    index: [u16; SLOTS],
    by_source: [u16; SOURCES],
    missed: u64,
}

impl Table {
    #[cold]
    fn new() -> Box<Self> {
        Box::new(Self { entries: Vec::with_capacity(CAPACITY), index: [0; SLOTS], by_source: [0; SOURCES], missed: 0 })
    }

    fn insert(&mut self, tuple: &Tuple, decider: Decider) {
        let source = mix(fold(tuple.src));
        let traffic = u64::from(tuple.protocol) << 16 | u64::from(tuple.dst_port);
        let hash = mix(mix(source ^ fold(tuple.dst)) ^ traffic) as usize;
        for step in 0..MAX_STEPS {
            let slot = &mut self.index[hash.wrapping_add(step) % SLOTS];
            match slot.checked_sub(1).and_then(|place| self.entries.get_mut(usize::from(place))) {
                Some(entry) if entry.decider == decider && are_alike(&entry.tuple, tuple) => {
                    entry.count = entry.count.saturating_add(1);
                    return;
                }
                Some(_) => {}
                None => {
                    let (used, own) = (self.entries.len(), &mut self.by_source[source as usize % SOURCES]);
                    if used == CAPACITY || used >= CAPACITY / 2 && *own >= SOURCE_SHARE {
                        break;
                    }
                    self.entries.push(Sighting { tuple: *tuple, decider, count: 1 });
                    (*slot, *own) = (used as u16 + 1, *own + 1);
                    return;
                }
            }
        }
        self.missed += 1;
    }

    fn take(&mut self, gates: Arc<Gates>) -> SightingBatch {
        let sightings = self.entries.clone();
        self.entries.clear();
        (self.index, self.by_source) = ([0; SLOTS], [0; SOURCES]);
        SightingBatch { gates, sightings, missed: std::mem::take(&mut self.missed) }
    }
}

/// Whether the gates treat two flows alike. They do not look at the source port.
fn are_alike(one: &Tuple, other: &Tuple) -> bool {
    Tuple { src_port: other.src_port, ..*one } == *other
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
