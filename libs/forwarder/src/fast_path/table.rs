//! The flows that the kernel's eBPF fast path carries: takes new ones in, and reviews each against the active tables.
//!
//! A flow's *slot* is the state that it shares with the kernel. The kernel carries a direction only while the slot has the current
//! *generation*, a number that is changed to suspend all flows; 0 means stopped. *Plain* packets are unencrypted ones, in GRE or IPIP.
//!
//! A review decides again whether the kernel may carry a flow, with the functions that workers use. Only a review starts a slot.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Relaxed, SeqCst};
use std::time::{Duration, Instant};

use overlay_dataplane::conntrack::{FlowOrigins, SlotRenewal, kernel_may_carry};
use overlay_dataplane::service::{FlowTranslation, NatContext, ServiceTable};
use overlay_dataplane::{Conntrack, EngineCounters, FlowTuple, PacketOrigin, TrafficCount};
use overlay_wire::Mtu;

use super::action::{AllowedFlow, FlowAction};
use super::admission::AdmissionControl;
use super::hooks::ProgramHooks;
use super::next_hops::NextHops;
use super::programs::FastPathPrograms;
use super::stall::StallDetector;
use crate::clock::since_boot;
use crate::peers::TunnelPeerKind;
use crate::shared::SharedRef;
use crate::snapshot::{PathPeer, Snapshot};

/// How long the kernel carries flows without hearing from the daemon.
pub(super) const VALID_FOR: Duration = Duration::from_secs(10);
/// A flow without packets gives its slot up after this long.
const IDLE_FOR: Duration = Duration::from_secs(20);
/// How long a flow that got no answers stays with the daemon.
const UNANSWERED_BACKOFF: Duration = Duration::from_secs(60);
/// A member that has restarted may try several of its addresses within this time.
const ROAMING_WINDOW: Duration = Duration::from_millis(500);
/// A stopped slot is kept this long, because a program may still be at work on it.
const COOLDOWN: Duration = Duration::from_millis(100);
/// A packet that a worker takes this many milliseconds after a change of the firewall has arrived after it.
const QUEUED_MS: u64 = 100;
/// How many milliseconds a packet that has passed the host's firewall vouches for its peer. Members send a probe each second.
/// Legacy iptables tells nobody when it changes, so this is how its rules are noticed.
const FIREWALL_PROOF_MS: u64 = 3_000;
const FOREIGN_FIREWALL_PROOF_MS: u64 = 30_000;

/// Whether a flow went to the kernel as soon as it was offered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OffloadTiming {
    Immediate,
    Delayed,
}

/// One flow with a slot.
#[derive(Debug)]
struct OffloadedFlow {
    tuple: FlowTuple,
    slot: u32,
    timing: OffloadTiming,
    origins: FlowOrigins,
    translation: FlowTranslation,
    /// When its actions last matched the tables.
    confirmed_at: Instant,
    /// When its peer was last seen without an agreed encapsulation.
    renegotiating_at: Option<Instant>,
    /// The peer's underlay address in its actions.
    remote: Option<IpAddr>,
    /// The entry in the programs' table for each direction.
    actions: [Option<FlowAction>; 2],
    /// The traffic already added to the daemon's counters.
    counted: [TrafficCount; 2],
    stall_detector: StallDetector,
    /// When it was stopped, and when it may be offered again.
    stopped: Option<(Instant, Instant)>,
}

impl OffloadedFlow {
    /// Whether the flow keeps actions that the tables no longer give it. It does while its peer's daemon restarts, because that
    /// host's kernel carries the flow as before.
    fn outlasts_restart(&mut self, snapshot: &Snapshot, now: Instant) -> bool {
        let Some(path) = peer_of(self.origins, snapshot) else { return false };
        if path.awaits_plain {
            self.renegotiating_at = Some(now);
        }
        let is_elsewhere = path.plain.is_some_and(|plain| Some(plain.to.ip()) != self.remote);
        let is_roaming = is_elsewhere && self.renegotiating_at.is_some_and(|at| now < at + ROAMING_WINDOW);
        (path.awaits_plain || is_roaming) && now < self.confirmed_at + VALID_FOR
    }
}

/// The peer at one end of a flow.
fn peer_of(origins: FlowOrigins, snapshot: &Snapshot) -> Option<&PathPeer> {
    origins
        .into_iter()
        .find_map(|origin| if let PacketOrigin::Peer(peer) = origin { snapshot.peer(peer) } else { None })
}

/// The inputs of a review. The generation is read first, so that a later change invalidates the result.
struct ReviewInputs {
    generation: u32,
    firewall_changed_ms: u64,
    snapshot: Arc<Snapshot>,
    services: Arc<ServiceTable>,
    is_captured: bool,
    now: Instant,
}

/// The flows in the kernel.
#[derive(Debug)]
pub(super) struct OffloadTable {
    programs: Arc<FastPathPrograms>,
    shared: SharedRef,
    conntrack: Arc<Conntrack>,
    tun_mtu: Mtu,
    pub(super) hooks: ProgramHooks,
    pub(super) next_hops: NextHops,
    pub(super) admission: AdmissionControl,
    flows: Vec<OffloadedFlow>,
    /// Slots that were used before; those from `first_unused` on never were.
    free_slots: Vec<u32>,
    first_unused: u32,
    /// The traffic that the kernel has carried.
    pub(super) counters: EngineCounters,
    /// The generation at the last review of all flows.
    reviewed_generation: u32,
}

impl OffloadTable {
    pub(super) fn new(
        hooks: ProgramHooks,
        next_hops: NextHops,
        shared: SharedRef,
        conntrack: Arc<Conntrack>,
        tun_mtu: Mtu,
    ) -> Self {
        Self {
            programs: hooks.programs(),
            shared,
            conntrack,
            tun_mtu,
            hooks,
            next_hops,
            admission: AdmissionControl::default(),
            flows: Vec::new(),
            free_slots: Vec::new(),
            first_unused: 0,
            counters: EngineCounters::default(),
            reviewed_generation: 0,
        }
    }

    /// The slots in use, stopped ones included.
    pub(super) fn len(&self) -> usize {
        self.flows.len()
    }

    /// The flows that the kernel carries.
    pub(super) fn running(&self) -> usize {
        self.flows.iter().filter(|flow| flow.stopped.is_none()).count()
    }

    /// Whether flows are waiting to be renewed.
    pub(super) fn is_outdated(&self) -> bool {
        !self.flows.is_empty() && self.reviewed_generation != self.programs.settings().generation.load(SeqCst)
    }

    /// Gives the kernel those of the flows that are eligible and get a slot.
    pub(super) fn insert(&mut self, offers: &[FlowTuple], timing: OffloadTiming, now: Instant) {
        let inputs = self.inputs(now);
        if self.flows.is_empty() {
            self.reviewed_generation = inputs.generation;
        }
        for tuple in offers {
            let fresh = (self.first_unused < self.programs.capacity).then_some(self.first_unused);
            let Some(slot) = self.free_slots.last().copied().or(fresh) else { break };
            let Some(mut flow) = self.admit(*tuple, slot, timing, &inputs) else {
                self.shared.translator.take_back(tuple, slot, now);
                continue;
            };
            if self.free_slots.pop().is_none() {
                self.first_unused += 1;
            }
            self.review_one(&mut flow, &inputs);
            self.flows.push(flow);
        }
        self.extend_validity();
    }

    fn admit(
        &mut self,
        tuple: FlowTuple,
        slot: u32,
        timing: OffloadTiming,
        inputs: &ReviewInputs,
    ) -> Option<OffloadedFlow> {
        self.programs.slots.get(slot)?.clear();
        // This comes first, because it refuses a flow that has a slot already.
        if !self.conntrack.hand_over(&tuple, slot, inputs.now) {
            return None;
        }
        let planned = self.allowed(&tuple, slot, inputs).map(|allowed| (allowed, self.actions(&allowed, inputs)));
        let try_insert = |(_, actions): &(_, [Option<FlowAction>; 2])| {
            actions.iter().any(Option::is_some) && self.insert_actions(actions)
        };
        let Some((AllowedFlow { origins, translation, .. }, actions)) = planned.filter(try_insert) else {
            self.conntrack.take_back(&tuple, slot, inputs.now + Duration::from_secs(1), inputs.now);
            return None;
        };
        let (counted, stall_detector) = ([TrafficCount::default(); 2], StallDetector::new(inputs.now));
        Some(OffloadedFlow {
            tuple,
            slot,
            timing,
            origins,
            translation,
            confirmed_at: inputs.now,
            renegotiating_at: None,
            remote: peer_of(origins, &inputs.snapshot).and_then(|path| Some(path.plain?.to.ip())),
            actions,
            counted,
            stall_detector,
            stopped: None,
        })
    }

    /// Inserts both actions, or neither.
    fn insert_actions(&self, actions: &[Option<FlowAction>; 2]) -> bool {
        let (table, all) = (&self.programs.actions, || actions.iter().flatten());
        let inserted = all().take_while(|action| table.insert(&action.key, &action.value).is_ok()).count();
        if inserted < all().count() {
            all().take(inserted).for_each(|action| table.remove(&action.key));
            return false;
        }
        true
    }

    /// Counts what the kernel has carried, renews the flows that are still allowed, and stops the others.
    pub(super) fn review(&mut self, now: Instant) {
        let inputs = self.inputs(now);
        let mut flows = std::mem::take(&mut self.flows);
        flows.retain_mut(|flow| {
            self.review_one(flow, &inputs);
            let Some((_, offer_at)) = flow.stopped.filter(|(at, _)| now >= *at + COOLDOWN) else { return true };
            self.shared.translator.take_back(&flow.tuple, flow.slot, now);
            self.conntrack.take_back(&flow.tuple, flow.slot, offer_at, now);
            self.free_slots.push(flow.slot);
            false
        });
        (self.flows, self.reviewed_generation) = (flows, inputs.generation);
        self.extend_validity();
    }

    /// Counts what the kernel has carried. Unlike a review it decides nothing, and only reads the slot of an idle flow.
    pub(super) fn count_all(&mut self, now: Instant) {
        let inputs = self.inputs(now);
        let mut flows = std::mem::take(&mut self.flows);
        for flow in &mut flows {
            if self.programs.slots.get(flow.slot).is_some_and(|slot| slot.traffic() != flow.counted) {
                let carried = self.count_traffic(flow, &inputs);
                self.conntrack.count_carried(&flow.tuple, flow.slot, carried, now);
            }
        }
        self.flows = flows;
    }

    fn review_one(&mut self, flow: &mut OffloadedFlow, inputs: &ReviewInputs) {
        let now = inputs.now;
        let allowed = flow.stopped.is_none().then(|| self.allowed(&flow.tuple, flow.slot, inputs)).flatten();
        let allowed = allowed.filter(|it| it.origins == flow.origins && it.translation == flow.translation);
        let is_confirmed = allowed.is_some_and(|allowed| self.actions(&allowed, inputs) == flow.actions);
        if is_confirmed {
            flow.confirmed_at = now;
        }
        let is_kept_for_restart = allowed.is_some() && !is_confirmed && flow.outlasts_restart(&inputs.snapshot, now);
        let is_allowed = is_confirmed || is_kept_for_restart;
        let generations = [0, 1].map(|side| {
            let runs = is_allowed
                && flow.actions[side].is_some()
                && self.passes_firewall(flow.origins[side], inputs, is_kept_for_restart);
            if runs { inputs.generation } else { 0 }
        });
        let carried = self.count_traffic(flow, inputs);
        let packets = self.conntrack.renew(&flow.tuple, &SlotRenewal { slot: flow.slot, carried, generations }, now);
        if flow.stopped.is_some() {
            return;
        }
        if packets.is_none() && flow.timing == OffloadTiming::Immediate {
            self.admission.handle_end(flow.counted.iter().map(|traffic| traffic.packets).sum());
        }
        let is_unanswered = packets.is_some_and(|packets| flow.stall_detector.handle_counts(packets, now));
        if is_unanswered && flow.origins != [PacketOrigin::Tun; 2] {
            self.stop(flow, now, now + UNANSWERED_BACKOFF);
        } else if !is_allowed || packets.is_none() || flow.stall_detector.idle(now) >= IDLE_FOR {
            self.stop(flow, now, now);
        }
    }

    fn stop(&self, flow: &mut OffloadedFlow, now: Instant, offer_at: Instant) {
        if let Some(slot) = self.programs.slots.get(flow.slot) {
            slot.stop();
        }
        flow.actions.iter().flatten().for_each(|action| self.programs.actions.remove(&action.key));
        flow.stopped = Some((now, offer_at));
    }

    /// Asks the filter and the translator whether the kernel may carry a flow.
    fn allowed(&self, tuple: &FlowTuple, slot: u32, inputs: &ReviewInputs) -> Option<AllowedFlow> {
        let (tables, learned) = (&inputs.snapshot.tables, &self.shared.learned);
        // Network policies learn addresses from the answers of the cluster's DNS.
        let may_be_dns = || [tuple.src_port, tuple.dst_port].into_iter().any(|port| learned.may_be_server_port(port));
        if inputs.is_captured || tables.policy.depends_on_answers() && may_be_dns() {
            return None;
        }
        let origins = kernel_may_carry(tables, tuple)?;
        let nat_context = NatContext { tables, services: &inputs.services, conntrack: &self.conntrack };
        let translation =
            self.shared.translator.hand_over(nat_context, tuple, &self.programs.slots, slot, inputs.now)?;
        Some(AllowedFlow { tuple: *tuple, origins, translation, slot })
    }

    /// The actions that such a flow can have now.
    fn actions(&mut self, allowed: &AllowedFlow, inputs: &ReviewInputs) -> [Option<FlowAction>; 2] {
        [0, 1].map(|direction| {
            let action = allowed.action(direction, &inputs.snapshot, self.tun_mtu, &mut self.next_hops);
            action.filter(|action| self.hooks.ensure_attached(action.arrives_at.or(action.leaves_by)))
        })
    }

    /// Whether the host's firewall admits outer packets from here. The programs run before it, so a packet that a worker has
    /// received since its last change must show that.
    fn passes_firewall(&self, from: PacketOrigin, inputs: &ReviewInputs, is_kept_for_restart: bool) -> bool {
        let PacketOrigin::Peer(peer) = from else { return true };
        let Some(PathPeer { peer, .. }) = inputs.snapshot.peer(peer) else { return false };
        let heard = peer.counters.last_plain_ms.load(Relaxed);
        let proof_ms =
            if matches!(peer.kind, TunnelPeerKind::Member(_)) { FIREWALL_PROOF_MS } else { FOREIGN_FIREWALL_PROOF_MS };
        let is_since_change = inputs.firewall_changed_ms == 0 || heard > inputs.firewall_changed_ms + QUEUED_MS;
        // No worker takes a plain packet of a peer that is restarting.
        heard > 0 && is_since_change && (is_kept_for_restart || heard + proof_ms > self.shared.millis(inputs.now))
    }

    /// Adds what the kernel has carried since the last time to the counters of the host and the peer, and returns it.
    fn count_traffic(&mut self, flow: &mut OffloadedFlow, inputs: &ReviewInputs) -> [TrafficCount; 2] {
        let totals = self.programs.slots.get(flow.slot).map_or(flow.counted, |slot| slot.traffic());
        let before = std::mem::replace(&mut flow.counted, totals);
        let peer = |origin| if let PacketOrigin::Peer(peer) = origin { inputs.snapshot.peer(peer) } else { None };
        [0, 1].map(|side| {
            let packets = totals[side].packets.saturating_sub(before[side].packets);
            let bytes = totals[side].bytes.saturating_sub(before[side].bytes);
            if let Some(to) = peer(flow.origins[1 - side]) {
                to.peer.counters.sent(packets, bytes);
            }
            if let Some(from) = peer(flow.origins[side]).filter(|_| packets + bytes > 0) {
                from.peer.counters.received(packets, bytes, self.shared.millis(inputs.now));
            }
            let carried = TrafficCount { packets, bytes };
            match flow.origins[side] {
                PacketOrigin::Tun => self.counters.outbound.merge(carried),
                PacketOrigin::Peer(_) => self.counters.inbound.merge(carried),
            }
            carried
        })
    }

    /// Tells the programs that the daemon is alive, or that they need not look at packets.
    fn extend_validity(&self) {
        let until = if self.flows.is_empty() { Duration::ZERO } else { since_boot() + VALID_FOR };
        self.programs.settings().valid_until_ns.store(until.as_nanos() as u64, SeqCst);
    }

    fn inputs(&self, now: Instant) -> ReviewInputs {
        ReviewInputs {
            generation: self.programs.settings().generation.load(SeqCst),
            firewall_changed_ms: self.programs.firewall_changed_ms.load(SeqCst),
            snapshot: self.shared.snapshot.load_full(),
            services: self.shared.services.load_full(),
            is_captured: self.shared.captures.is_active(),
            now,
        }
    }
}
