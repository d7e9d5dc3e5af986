//! The last hour of a node: a [`FlowTable`] whose rows expire. Only flows with a pod of this node at one end are kept.
//!
//! When the store is full, the namespace with the most entries loses some, and within it the source with the most, the oldest
//! first. So a pod that scans, or a crowd of outside clients, pushes out only its own history.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{RecordedEnd, RecordedFlow, RecordedOutcome};

use super::ends::{HistoryEnd, describe, is_own_pod, is_unknown_pod};
use super::interleave::interleave_by_owner;
use super::table::{FlowTable, RowLookup, end_size, kind_of};
use crate::policy::pod_policy::{CompiledPodPolicy, FlowAge};
use crate::policy::{DecidingPolicy, FlowTuple};

/// How long flows are remembered.
pub const WINDOW: Duration = Duration::from_secs(3600);
/// The total weight of all entries. An entry weighs one, and one more for every [`WEIGHT_BYTES`] of labels and names.
pub(super) const CAPACITY: usize = 16_384;
/// Bytes of labels and names per unit of weight. Ordinary pods need less.
const WEIGHT_BYTES: usize = 8192;
/// Address pairs per entry, kept for `ipBlock`. A further pair replaces the last and inherits its count.
const MAX_PAIRS: u8 = 4;
/// The most domain names of one destination.
const MAX_NAMES: usize = 16;
/// The time in which a newly known pod is still matched to a flow. Addresses have a cooldown of 60 s.
const RESOLVE_WITHIN: Duration = Duration::from_secs(30);
/// The number of counting periods in the window.
const PERIODS: usize = 12;

/// Connections of the last hour that every policy treats alike.
#[derive(Clone, Debug)]
pub struct RememberedFlow {
    /// The side that opened them.
    pub from: HistoryEnd,
    /// Their destination.
    pub to: HistoryEnd,
    /// The addresses, protocol and destination port of one of them.
    pub tuple: FlowTuple,
    /// The domain names under which the source knew the destination.
    pub names: Vec<String>,
    /// The kind of policy that decided them.
    pub decider: DecidingPolicy,
    /// How many there were.
    pub connections: u64,
    /// The time since the last was seen.
    pub idle: Duration,
}

/// One observation of a flow.
#[derive(Clone, Copy, Debug)]
pub(super) enum FlowObservation {
    /// This many connections were opened.
    Opened(u32),
    /// A connection is in the flow table. `uncounted` is 1 if it is too old to have been counted, otherwise 0.
    Alive { idle: Duration, uncounted: u32 },
}

#[derive(Debug)]
pub(super) struct HistoryStore {
    start: Instant,
    table: FlowTable,
    /// For each of the table's rows; `None` once it has been moved to a row with a known pod.
    uses: Vec<Option<RowUse>>,
    weight: usize,
    /// The recent rows with an unknown pod.
    unresolved: BTreeSet<usize>,
    missed: WindowCounter,
}

/// The connections of one row.
#[derive(Debug)]
struct RowUse {
    /// The latest pair of addresses.
    addresses: [IpAddr; 2],
    last_seen: Instant,
    opened: WindowCounter,
    /// The last scan that found connections older than the window, and how many it found.
    uncounted: (Instant, u32),
}

impl HistoryStore {
    pub(super) fn new(start: Instant) -> Self {
        let (table, uses, unresolved, missed) = Default::default();
        Self { start, table, uses, weight: 0, unresolved, missed }
    }

    /// Notes a flow. Its pods are looked up in the active pod policy, and then in an earlier one.
    pub(super) fn insert(
        &mut self,
        pod_policy: [&CompiledPodPolicy; 2],
        tuple: &FlowTuple,
        decider: DecidingPolicy,
        count: FlowObservation,
        now: Instant,
    ) {
        let (Some(from), Some(mut to)) = (describe(pod_policy, tuple.src), describe(pod_policy, tuple.dst)) else {
            return;
        };
        if is_own_pod(&from) {
            to.domains = learned_names(pod_policy[0], tuple, count);
        } else if !is_own_pod(&to) {
            return;
        }

        let addresses = [tuple.src, tuple.dst];
        let mut used = RowUse { addresses, last_seen: now, opened: WindowCounter::default(), uncounted: (now, 0) };
        match count {
            FlowObservation::Opened(connections) => used.opened.add(self.period(now), connections),
            FlowObservation::Alive { idle, uncounted } => {
                (used.last_seen, used.uncounted.1) = (now.checked_sub(idle).unwrap_or(now), uncounted);
            }
        }
        // The pod policy decides exactly those flows that the overlay's own rules leave open.
        let defaults = [decider == DecidingPolicy::Gates; 3];
        self.add(
            [&from, &to],
            RecordedFlow { defaults, ..RecordedFlow::new(tuple.protocol, tuple.dst_port, RecordedOutcome::Answered) },
            used,
        );
        self.evict_if_full(now);
    }

    pub(super) fn count_missed(&mut self, connections: u64, now: Instant) {
        self.missed.add(self.period(now), u32::try_from(connections).unwrap_or(u32::MAX));
    }

    /// How many connections of the last hour are not remembered.
    pub(super) fn missed(&self, now: Instant) -> u64 {
        self.missed.sum(self.period(now))
    }

    /// Fills in the pods that have become known, and gives up on those that stay unknown.
    pub(super) fn resolve(&mut self, pod_policy: &CompiledPodPolicy, now: Instant) {
        for index in std::mem::take(&mut self.unresolved) {
            if self.uses[index]
                .as_ref()
                .is_none_or(|used| now.saturating_duration_since(used.last_seen) >= RESOLVE_WITHIN)
            {
                continue;
            }

            let row = self.table.recorded.flows[index];
            let ends = self.table.ends(&row);
            let side = usize::from(!is_unknown_pod(ends[0]));
            let Some(known) = describe([pod_policy, pod_policy], ends[side].address).filter(|end| !is_unknown_pod(end))
            else {
                self.unresolved.insert(index);
                continue;
            };
            let mut ends = ends.map(RecordedEnd::clone);
            ends[side] = RecordedEnd { domains: std::mem::take(&mut ends[side].domains), ..known };
            if let Some(used) = self.uses[index].take() {
                self.add(ends.each_ref(), row, used);
            }
        }
        self.evict_if_full(now);
    }

    pub(super) fn has_unresolved(&self) -> bool {
        !self.unresolved.is_empty()
    }

    /// The addresses of unknown pods in recent flows, interleaved by source. There may be duplicates.
    pub(super) fn unknown(&self) -> impl Iterator<Item = IpAddr> {
        let rows = self.unresolved.iter().map(|index| &self.table.recorded.flows[*index]);
        let ends =
            interleave_by_owner(rows.collect(), |row| (row.from, 1)).into_iter().flat_map(|row| self.table.ends(row));
        ends.filter(|end| is_unknown_pod(end)).map(|end| end.address)
    }

    /// Removes entries older than the window.
    pub(super) fn expire(&mut self, now: Instant) {
        let stays = |used: &RowUse| now.saturating_duration_since(used.last_seen) < WINDOW;
        if !self.uses.iter().all(|used| used.as_ref().is_some_and(stays)) {
            self.retain(|_, used| stays(used));
        }
    }

    pub(super) fn snapshot(&self, now: Instant) -> Vec<RememberedFlow> {
        let sides = Vec::from_iter(self.table.recorded.ends.iter().map(HistoryEnd::of));
        let remembered = self.rows().map(|(row, used)| {
            let [src, dst] = used.addresses;
            RememberedFlow {
                from: sides[row.from as usize].clone(),
                to: sides[row.to as usize].clone(),
                tuple: FlowTuple { src, dst, protocol: row.protocol, src_port: 0, dst_port: row.port },
                names: self.table.ends(row)[1].domains.clone(),
                decider: if row.defaults[0] { DecidingPolicy::Gates } else { DecidingPolicy::Rules },
                connections: used.connections(self.period(now), now),
                idle: now.saturating_duration_since(used.last_seen),
            }
        });
        remembered.filter(|flow| flow.idle < WINDOW).collect()
    }

    fn period(&self, now: Instant) -> u32 {
        (now.saturating_duration_since(self.start).as_secs() / (WINDOW.as_secs() / PERIODS as u64)) as u32
    }

    fn rows(&self) -> impl Iterator<Item = (&RecordedFlow, &RowUse)> {
        self.table.recorded.flows.iter().zip(&self.uses).filter_map(|(row, used)| Some((row, used.as_ref()?)))
    }

    fn add(&mut self, ends: [&RecordedEnd; 2], flow: RecordedFlow, used: RowUse) {
        let [Some(from), Some(to)] = ends.map(|end| self.table.index_of(end, usize::MAX)) else { return };
        let between = used.addresses.map(Prefix::host);
        let Some(row) = self.table.insert(RecordedFlow { from, to, ..flow }, between, MAX_PAIRS) else { return };
        if let RowLookup::NewKind(_) = row {
            self.weight += weight(ends);
        }
        if ends.into_iter().any(is_unknown_pod) {
            self.unresolved.insert(row.index());
        }

        self.uses.resize_with(self.table.recorded.flows.len(), || None);
        match &mut self.uses[row.index()] {
            Some(known) => known.add(&used),
            free => *free = Some(used),
        }
    }

    /// Builds the table again from the rows that stay.
    fn retain(&mut self, mut stays: impl FnMut(&RecordedFlow, &RowUse) -> bool) {
        let (table, uses) = (std::mem::take(&mut self.table), std::mem::take(&mut self.uses));
        (self.weight, self.unresolved) = Default::default();
        for (row, used) in table.recorded.flows.iter().zip(uses) {
            if let Some(used) = used.filter(|used| stays(row, used)) {
                self.add(table.ends(row), *row, used);
            }
        }
    }

    /// Frees an eighth of a store that is too full, so that the sorting is seldom needed.
    fn evict_if_full(&mut self, now: Instant) {
        if self.weight <= CAPACITY {
            return;
        }
        self.expire(now);

        let mut order = Vec::from_iter(self.rows());
        order.sort_by_key(|(_, used)| Reverse(used.last_seen));
        let mut seen = HashSet::new();
        order.retain(|(row, _)| seen.insert(kind_of(row)));
        let weight = |row| weight(self.table.ends(row));
        let namespace = |row| self.table.ends(row)[0].pod.as_ref().map(|it| &it.namespace);
        let order = interleave_by_owner(order, |&(row, _)| (row.from, weight(row)));
        let order = interleave_by_owner(order, |&(row, _)| (namespace(row), weight(row)));

        let mut total = 0;
        let kept = order.into_iter().take_while(|(row, _)| {
            total += weight(row);
            total <= CAPACITY - CAPACITY / 8
        });
        let kept = HashSet::<u64>::from_iter(kept.map(|(row, _)| kind_of(row)));
        let (period, mut lost) = (self.period(now), 0);
        self.retain(|row, used| {
            let stays = kept.contains(&kind_of(row));
            lost += if stays { 0 } else { used.connections(period, now) };
            stays
        });
        self.count_missed(lost, now);
    }
}

fn weight(ends: [&RecordedEnd; 2]) -> usize {
    1 + ends.into_iter().map(end_size).sum::<usize>() / WEIGHT_BYTES
}

impl RowUse {
    fn add(&mut self, other: &Self) {
        (self.addresses, self.last_seen) = (other.addresses, self.last_seen.max(other.last_seen));
        self.opened.merge(&other.opened);
        if other.uncounted.0 == self.uncounted.0 {
            self.uncounted.1 = self.uncounted.1.saturating_add(other.uncounted.1);
        } else if other.uncounted.1 > 0 {
            self.uncounted = other.uncounted;
        }
    }

    fn connections(&self, period: u32, now: Instant) -> u64 {
        let (scanned, count) = self.uncounted;
        let uncounted = if now.saturating_duration_since(scanned) < WINDOW { count } else { 0 };
        // The oldest period leaves the tally up to five minutes early.
        (self.opened.sum(period) + u64::from(uncounted)).max(1)
    }
}

/// A count over the last [`PERIODS`] periods.
#[derive(Debug, Default)]
struct WindowCounter {
    latest: u32,
    /// From the latest period backwards.
    counts: [u32; PERIODS],
}

impl WindowCounter {
    fn add(&mut self, period: u32, count: u32) {
        let passed = (period.saturating_sub(self.latest) as usize).min(PERIODS);
        self.counts.rotate_right(passed);
        self.counts[..passed].fill(0);
        self.latest = self.latest.max(period);
        if let Some(total) = self.counts.get_mut((self.latest - period) as usize) {
            *total = total.saturating_add(count);
        }
    }

    fn merge(&mut self, other: &Self) {
        let periods = (0..=other.latest).rev().zip(other.counts);
        periods.filter(|(_, count)| *count > 0).for_each(|(period, count)| self.add(period, count));
    }

    fn sum(&self, period: u32) -> u64 {
        let left = PERIODS.saturating_sub(period.saturating_sub(self.latest) as usize);
        self.counts[..left].iter().copied().map(u64::from).sum()
    }
}

fn learned_names(pod_policy: &CompiledPodPolicy, tuple: &FlowTuple, count: FlowObservation) -> Vec<String> {
    let age = if matches!(count, FlowObservation::Opened(_)) { FlowAge::New } else { FlowAge::Established };
    let mut names = Vec::new();
    if let Some(learned) = pod_policy.learned_names() {
        learned.visit(tuple.src, tuple.dst, age, &mut |name| names.push(name.to_owned()));
    }
    names.sort_unstable();
    names.dedup();
    names.sort_by_cached_key(|name| !pod_policy.policies().names_domain(name));
    names.truncate(MAX_NAMES);
    names.shrink_to_fit();
    names
}
