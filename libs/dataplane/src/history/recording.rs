//! The kinds of flow that a host has seen since somebody asked for a recording, in bounded memory.
//!
//! A flow event says that a flow has begun, and is described at once, because its container may soon be gone. Only the flow table says
//! whether it was answered, so the event waits for the next scan. Nothing is ever evicted.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_wire::Prefix;
use overlay_wire::packet::protocol::UDP;
use overlay_wire::policy::DefaultPolicy;
use overlay_wire::policy::recorded::{
    EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow, RecordedOutcome, RecordingCoverage, RecordingData,
};

use super::table::{FlowTable, RowLookup};
use crate::conntrack::{Conntrack, FlowSnapshot};
use crate::end::EndClass;
use crate::explain::direct;
use crate::policy::domains::is_public;
use crate::policy::{CompiledPolicy, DecidedBy, DefaultReason, FlowEventBatch, FlowTuple, LabelUse};
use crate::tables::{OwnerLocation, PacketTables};

/// The interval between scans. A closed connection stays in the flow table, and in the kernel's, for ten seconds.
pub const SCAN_INTERVAL: Duration = Duration::from_secs(4);
/// The most kinds of flow, and the most bytes of ends. Refused and unanswered flows may use a quarter of each.
const MAX_FLOWS: usize = 131_072;
const MAX_END_BYTES: usize = 12 << 20;
const FAILURES_PART: usize = 4;
/// The most kinds of one source, so that a container that scans fills only its own share.
const MAX_OF_SOURCE: usize = 16_384;
/// The most rows of one kind of flow.
const MAX_PAIRS: u8 = 16;
/// The most flow events that wait for a scan.
const MAX_PENDING: usize = 8192;
/// The time after which a flow counts as unanswered. A later answer is still recorded.
const ANSWER_TIME: Duration = Duration::from_secs(1);
/// The time that a new shadow policy may need to be compiled.
const SHADOW_START: Duration = Duration::from_secs(2);
/// The port of DNS.
const DNS_PORT: u16 = 53;
/// The numbers of the addresses that a host reserves in its prefix.
const HOST_ADDRESSES: [u128; 3] = [1, 2, 3];
/// A flow that has been silent for longer may have outlived its container.
pub const MAX_IDLE: Duration = Duration::from_secs(30);

/// A flow with its ends as selectors see them.
#[derive(Clone, Debug)]
pub struct FlowDescription {
    /// Its source and its destination.
    pub ends: [RecordedEnd; 2],
    /// Whether it passes without a rule, for each of [`DefaultPolicy::ALL`].
    pub defaults: [bool; 3],
    /// Whether this host counts its connections.
    pub is_counted: bool,
    /// For a finding of the shadow policy, the index of the rule that would refuse it.
    pub refused_by: Option<u32>,
}

/// The outcome of describing a flow.
#[derive(Clone, Debug)]
pub enum DescribeOutcome {
    /// No rule applies to it.
    Exempt,
    /// A container at one end is gone, or not known yet.
    Unknown,
    /// Its description.
    Known(Box<FlowDescription>),
}

/// The filter of one snapshot, without rules, under each default.
#[derive(Debug)]
pub struct BaselineFilters([CompiledPolicy; 3]);

impl BaselineFilters {
    /// Derives it from the filter in effect.
    #[must_use]
    pub fn of(tables: &PacketTables) -> Self {
        Self(DefaultPolicy::ALL.map(|default| tables.policy.without_rules(default)))
    }

    pub(super) fn under(&self, default: DefaultPolicy) -> &CompiledPolicy {
        let [open, members, deny] = &self.0;
        match default {
            DefaultPolicy::Open => open,
            DefaultPolicy::Members => members,
            DefaultPolicy::Deny => deny,
        }
    }

    /// Whether a flow passes under each default, and whether labels count for it; `None` if no rule applies to it.
    pub fn judge(
        &self,
        tables: &PacketTables,
        tuple: &FlowTuple,
        is_own: impl Fn(IpAddr) -> bool,
    ) -> Option<([bool; 3], LabelUse)> {
        let ((from, to), labels) = tables.classes_of(tuple, is_own);
        let decisions = self.0.each_ref().map(|policy| policy.decide_with(tuple, from, to, labels));
        let is_exempt = matches!(
            decisions[0].by,
            DecidedBy::Default(
                DefaultReason::Mesh
                    | DefaultReason::Hosts
                    | DefaultReason::Node
                    | DefaultReason::Internal
                    | DefaultReason::DeviceHost
            )
        );
        (!is_exempt).then(|| (decisions.map(|decision| decision.allows()), labels))
    }
}

impl PacketTables {
    /// The classes of a flow's ends, and whether their labels count. `is_own` tells this host's addresses outside the overlay.
    pub fn classes_of(&self, tuple: &FlowTuple, is_own: impl Fn(IpAddr) -> bool) -> ((EndClass, EndClass), LabelUse) {
        if let Some(ends) = direct(self, tuple, is_own) {
            return (ends, LabelUse::Count);
        }

        let classes = self.classify(tuple);
        (classes.ends, classes.labels)
    }

    /// Whether an address is one of the first of a host's prefix, which are the host's own or stand in for its clients.
    #[must_use]
    pub fn is_reserved_by_host(&self, address: IpAddr) -> bool {
        let prefix = self.owners.lookup_entry(address).filter(|_| self.in_pool(address));
        prefix.is_some_and(|(prefix, _)| HOST_ADDRESSES.into_iter().any(|number| prefix.nth(number) == Some(address)))
    }

    /// Whether an address is in the pool, and not that of a host, a device or a foreign peer.
    #[must_use]
    pub fn may_be_container(&self, address: IpAddr) -> bool {
        let is_foreign = match self.next_hop(address) {
            Some(OwnerLocation::Peer(peer)) => self.peer(peer).is_none_or(|peer| !peer.member),
            Some(OwnerLocation::Local) | None => false,
        };
        self.in_pool(address)
            && !is_foreign
            && !self.local.host.contains(&address)
            && !self.is_reserved_by_host(address)
            && self.policy.device_name(address).is_none()
    }

    /// Whether a rule about a domain can open an address.
    #[must_use]
    pub fn is_public(&self, address: IpAddr) -> bool {
        !self.in_pool(address) && is_public(&self.owners, address)
    }
}

/// A host's recording.
#[derive(Debug, Default)]
pub struct ActiveRecording {
    table: FlowTable,
    /// The numbers of flows that a suggestion would allow and of others: in all, and by source.
    totals: [usize; 2],
    by_source: HashMap<u32, [usize; 2]>,
    /// By tuple without its source port, and by whether it was refused.
    pending: HashMap<(FlowTuple, bool), PendingFlow>,
}

#[derive(Debug)]
struct PendingFlow {
    described: DescribeOutcome,
    count: u64,
    since: Instant,
}

fn kind_of(tuple: &FlowTuple) -> FlowTuple {
    FlowTuple { src_port: 0, ..*tuple }
}

/// Whether a flow may be all that its source wants without an answer: one-way datagrams such as syslog, or a probe that only waits for
/// the server to agree, as the mesh sends before it lets a client use a service. A DNS query always needs its answer.
fn may_need_no_answer(flow: &FlowSnapshot) -> bool {
    let is_one_way = flow.age >= ANSWER_TIME && flow.tuple.dst_port != DNS_PORT;
    flow.is_accepted && (flow.tuple.protocol != UDP || is_one_way)
}

impl ActiveRecording {
    /// Continues a saved recording, or begins one that has only its times.
    #[must_use]
    pub fn resume(RecordingData { coverage, ends, flows }: RecordingData) -> Self {
        let mut recording = Self::default();
        recording.table.recorded.coverage = RecordingCoverage { kinds: 0, ..coverage };
        for flow in flows {
            if let (Some(from), Some(to)) = (ends.get(flow.from as usize), ends.get(flow.to as usize)) {
                let _ = recording.insert([from, to], flow);
            }
        }
        recording
    }

    /// All that it has.
    #[must_use]
    pub fn recorded(&self) -> &RecordingData {
        &self.table.recorded
    }

    /// Its times and losses.
    pub fn coverage_mut(&mut self) -> &mut RecordingCoverage {
        &mut self.table.recorded.coverage
    }

    /// Notes the flows that a worker has seen begin.
    pub fn handle_flow_events(
        &mut self,
        batch: &FlowEventBatch,
        describe: impl Fn(&FlowTuple) -> DescribeOutcome,
        now: Instant,
    ) {
        self.table.recorded.coverage.missed += batch.missed;
        for event in &batch.sightings {
            let key = (kind_of(&event.tuple), !event.fate.decision.allows());
            if self.pending.len() >= MAX_PENDING && !self.pending.contains_key(&key) {
                // The scan still finds it if it is answered.
                self.table.recorded.coverage.lacks_failures = true;
                continue;
            }
            let pending = match self.pending.entry(key) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => match describe(&event.tuple) {
                    DescribeOutcome::Exempt => continue,
                    described => free.insert(PendingFlow { described, count: 0, since: now }),
                },
            };
            pending.count += u64::from(event.count);
        }
    }

    /// Records the working flows of the table, and then the flow events that have had no answer.
    pub fn scan(
        &mut self,
        conntrack: &Conntrack,
        describe: impl Fn(&FlowTuple) -> DescribeOutcome,
        now: Instant,
        unix_now: u64,
    ) {
        let coverage = &self.table.recorded.coverage;
        // A shadow policy judges a flow when it begins. Only an older one that is still in use has had no flow event.
        let watched = coverage.shadow.map(|_| Duration::from_secs(unix_now.saturating_sub(coverage.since)));
        let mut seen = HashSet::new();
        conntrack.visit_flows(now, |flow| {
            let is_judged = watched.is_some_and(|time| flow.age + SHADOW_START < time || flow.idle > time)
                && !self.pending.contains_key(&(kind_of(&flow.tuple), false));
            let may_work = flow.is_answered || may_need_no_answer(flow);
            if is_judged || !may_work || flow.idle > MAX_IDLE || !seen.insert((kind_of(&flow.tuple), flow.is_answered))
            {
                return;
            }
            let described = describe(&flow.tuple);
            // Anybody can forge the source of a flow that was not completed, and scanners send them all the time.
            if !flow.is_answered && described.is_from_internet() {
                return;
            }

            let pending = self.pending.remove(&(kind_of(&flow.tuple), false));
            let (earlier, count) = pending.map_or((DescribeOutcome::Unknown, 0), |it| (it.described, it.count));
            match described.or(earlier) {
                DescribeOutcome::Known(description) => {
                    self.record(&description, &flow.tuple, (RecordedOutcome::Answered, count), unix_now)
                }
                DescribeOutcome::Unknown => self.table.recorded.coverage.missed += count,
                DescribeOutcome::Exempt => {}
            }
        });

        let is_over =
            |(_, is_refused): &(FlowTuple, bool), it: &mut PendingFlow| *is_refused || now >= it.since + ANSWER_TIME;
        for ((tuple, is_refused), pending) in Vec::from_iter(self.pending.extract_if(is_over)) {
            if let DescribeOutcome::Known(description) = describe(&tuple).or(pending.described) {
                let outcome = if is_refused { RecordedOutcome::Refused } else { RecordedOutcome::Unanswered };
                self.record(&description, &tuple, (outcome, pending.count), unix_now);
            }
        }
    }

    /// Records a flow with its outcome and the number of its new connections.
    pub fn record(
        &mut self,
        description: &FlowDescription,
        tuple: &FlowTuple,
        (outcome, count): (RecordedOutcome, u64),
        unix_now: u64,
    ) {
        let FlowDescription { ends, defaults, is_counted, refused_by } = description;
        let flow = RecordedFlow {
            defaults: *defaults,
            count: if *is_counted { count } else { 0 },
            refused_by: *refused_by,
            ..RecordedFlow::new(tuple.protocol, tuple.dst_port, outcome)
        };
        if self.insert(ends.each_ref(), flow).is_some() {
            return;
        }

        let coverage = &mut self.table.recorded.coverage;
        if outcome.should_be_allowed() {
            coverage.full_since.get_or_insert(unix_now);
        } else {
            coverage.lacks_failures = true;
        }
    }

    /// Returns `None` if there is no room.
    fn insert(&mut self, [from, to]: [&RecordedEnd; 2], flow: RecordedFlow) -> Option<()> {
        let (class, part) = if flow.fate.should_be_allowed() { (0, 1) } else { (1, FAILURES_PART) };
        let between = flow.between.unwrap_or([from, to].map(|end| Prefix::host(end.address)));
        let from = self.table.index_of(from, MAX_END_BYTES / part)?;
        let of_source = self.by_source.get(&from).map_or(0, |counts| counts[class]);
        let has_space = of_source < MAX_OF_SOURCE / part
            && self.totals[class] < MAX_FLOWS / part
            && self.table.recorded.flows.len() < MAX_FLOWS;
        let to = self.table.index_of(to, if has_space { MAX_END_BYTES / part } else { 0 })?;

        let row =
            self.table.insert(RecordedFlow { from, to, ..flow }, between, if has_space { MAX_PAIRS } else { 0 })?;
        if !matches!(row, RowLookup::Known(_)) {
            self.by_source.entry(from).or_default()[class] += 1;
            self.totals[class] += 1;
            self.table.recorded.coverage.kinds += 1;
        }
        Some(())
    }
}

impl DescribeOutcome {
    fn is_from_internet(&self) -> bool {
        let Self::Known(description) = self else { return false };
        matches!(description.ends[0].role, RecordedEndKind::Anyone | RecordedEndKind::Server)
    }

    /// Chooses between this description and an earlier one. A container that is starting or stopping may lack its services.
    fn or(self, earlier: Self) -> Self {
        let detail =
            |it: &FlowDescription| it.ends.iter().map(|end| end.services.len() + end.domains.len()).sum::<usize>();
        match (&self, &earlier) {
            (Self::Unknown, _) => earlier,
            // Only a flow event can tell that the flow was opened too late, or that Docker's resolver was idle then.
            (_, Self::Known(before))
                if matches!(before.ends[1].circumstance, Some(EndAttribute::Expired | EndAttribute::DirectQuery)) =>
            {
                earlier
            }
            (Self::Known(now), Self::Known(before)) if detail(now) < detail(before) => earlier,
            _ => self,
        }
    }
}

#[cfg(test)]
mod tests;
