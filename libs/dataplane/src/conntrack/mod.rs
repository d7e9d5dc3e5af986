//! Connection tracking: which packets belong to flows that the filter allowed.
//!
//! All workers share the table. It has a fixed capacity, and is split into shards by a keyed hash that is equal for both
//! directions of a flow. `Conntrack::packet` is the entry point; `new_flow` handles packets that match no flow, and `icmp`
//! handles ICMP errors.
//!
//! Invariants:
//!
//! - A flow enters the table only if the filter allows it, or by being restored. When the tables' revision changes, the
//!   filter checks every flow again at its next packet.
//! - A source may use an eighth of the table, and a proxy half. Beyond that, it can only replace flows of its own.
//! - A full shard evicts its oldest flow that is not assured. An assured flow, which both ends have agreed to, is never
//!   evicted for a flow of another source.
//! - An expired flow may stay until it is swept, so a lookup must check `expires`.
//!
//! Locking: a call holds one shard's lock at a time, and never across a system call. The lock is held from the lookup to
//! the insertion, so two workers cannot both create a flow. The filter is asked under that lock, and must not call back
//! into the table.

mod egress;
mod entry;
mod handover;
mod icmp;
mod idle;
mod key;
mod new_flow;
mod saved;
mod scratch_copy;
pub(crate) mod sctp;
#[cfg(test)]
mod sctp_tests;
mod shard;
mod share;
mod snapshot;
mod tcp;
#[cfg(test)]
mod tests;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::time::Instant;

use overlay_wire::PeerIndex;
use overlay_wire::packet::{Headers, SctpHeader, TcpHeader, Transport};
use overlay_wire::policy::FilterAction;
use parking_lot::Mutex;

pub use handover::{FlowOrigins, OffloadSettings, SlotRenewal, kernel_may_carry};
pub use idle::ConnectionResets;
pub use saved::{FLOW_BYTES, RestoreCounts, SaveCursor, SavePass, SavedWhile};
pub use snapshot::{ConntrackSelector, FlowSnapshot};

pub use crate::flow_state::FlowState;

use crate::early;
use crate::end::EndClass;
use crate::note::{DecisionRecorder, FlowNote, PacketStage};
use crate::path::ResolvedPath;
use crate::policy::pod_policy::FlowAge;
use crate::policy::{FilterDecision, FlowTuple, RuleLog};
use crate::reason::DropReason;
use crate::slots::SharedSlots;
use crate::tables::PacketTables;
pub(crate) use entry::FlowEntry;
use entry::{NO_SLOT, ProtocolState, SINGLE_EXCHANGE, TICKS_PER_SECOND, Tick};
use icmp::echo_ports;
pub(crate) use key::FlowKey;
use sctp::SctpState;
use shard::{ConntrackShard, FlowHandle};
use share::SourceQuotas;
pub(crate) use tcp::FlowDirection;
use tcp::{TcpState, TcpVerdict};

/// Flows in a shard, at most; small enough that a lock is held for nanoseconds.
const SHARD_FLOWS: usize = 4096;
/// The divisor of the table's capacity that gives one source's quota.
const SOURCE_SHARE: usize = 8;
/// The time after a start during which a mid-stream segment may create a flow, unless all flows were restored.
const PICKUP_TICKS: Tick = 60 * TICKS_PER_SECOND;
/// The time after a start during which this host may still be waiting to hear from other members. They exchange records
/// within seconds of first contact, and only then does it know which networks, services and prefixes exist.
const CONVERGENCE_TICKS: Tick = 10 * TICKS_PER_SECOND;
/// Slots swept by one call of [`Conntrack::expire`].
const SWEEP_SLOTS: usize = 4096;
/// Slots of a [`FlowCache`].
const CACHE_SLOTS: usize = 256;

/// The flow table.
#[derive(Debug)]
pub struct Conntrack {
    /// Their number is a power of two.
    shards: Box<[Mutex<ConntrackShard>]>,
    /// The number of flows of each source, over all shards.
    source_quotas: SourceQuotas,
    secret: [u8; 16],
    start: Instant,
    /// The deadline for creating flows from mid-stream segments.
    pickup_until: AtomicU32,
    /// The shard that is swept next, modulo the number of shards.
    sweep: AtomicUsize,
    /// The memory of the kernel's fast path, if there is one.
    slots: Option<SharedSlots>,
    /// A flow with this many packets is offered to the fast path.
    offload_after_packets: u64,
}

/// One packet that passed the source checks, with all the table needs to know of it.
pub(crate) struct ConntrackPacket<'a> {
    pub(crate) tables: &'a PacketTables,
    pub(crate) headers: &'a Headers,
    pub(crate) path: &'a ResolvedPath,
    /// The peer at the far end.
    pub(crate) peer: Option<PeerIndex>,
    pub(crate) segments: u32,
    pub(crate) now: Instant,
}

/// Whether a packet may pass.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FlowAdmission {
    Pass,
    Drop(DropReason),
    /// Drop and tell the sender.
    Reject(DropReason),
    /// Labels of this address must be known first.
    PendingLabels(IpAddr),
}

/// One worker's cache of recent flow lookups, which saves further packets of a flow the keyed hash and the search.
///
/// Nothing invalidates it: once a flow is removed, its handle finds nothing.
#[derive(Clone, Debug)]
pub(crate) struct FlowCache {
    flows: [CachedFlow; CACHE_SLOTS],
    /// The time of the last packet. All packets of a worker's batch have the same time.
    clock: Option<CachedTick>,
}

#[derive(Clone, Copy, Debug)]
struct CachedTick {
    time: Instant,
    tick: Tick,
}

#[derive(Clone, Copy, Debug)]
struct CachedFlow {
    key: FlowKey,
    shard: u32,
    handle: FlowHandle,
    direction: FlowDirection,
}

impl FlowCache {
    pub(crate) fn new() -> Self {
        // No packet has an all-zero key: the early checks refuse the unspecified address.
        let empty = CachedFlow {
            key: FlowKey::default(),
            shard: 0,
            handle: FlowHandle::default(),
            direction: FlowDirection::Original,
        };
        Self { flows: [empty; CACHE_SLOTS], clock: None }
    }
}

/// A packet's upper layer, classified for the table.
enum UpperLayer<'a> {
    Tcp(&'a TcpHeader),
    EchoRequest,
    EchoReply,
    Udp,
    Other,
    Sctp(&'a SctpHeader),
}

/// The flow that a packet belongs to, and the packet's direction in it.
#[derive(Clone, Copy)]
struct FlowMatch {
    handle: FlowHandle,
    direction: FlowDirection,
}

/// The two places that a decision is reported to.
struct Observers<'a, R> {
    /// Collects the worker's events, introductions and offers to the fast path.
    log: &'a mut RuleLog,
    /// Takes notes for a trace or a capture.
    recorder: &'a mut R,
}

impl Conntrack {
    /// Makes a table for about `capacity` flows; `secret` keys its hashes and `start` is its time zero.
    #[must_use]
    pub fn new(capacity: usize, secret: [u8; 16], start: Instant) -> Self {
        let capacity = capacity.max(64);
        let shard_count = capacity.div_ceil(SHARD_FLOWS).next_power_of_two();
        let per_shard = capacity.div_ceil(shard_count);
        let per_source = u32::try_from(capacity.div_ceil(SOURCE_SHARE)).unwrap_or(u32::MAX);

        Self {
            shards: (0..shard_count).map(|_| Mutex::new(ConntrackShard::new(per_shard))).collect(),
            source_quotas: SourceQuotas::new(per_source, secret.map(|byte| !byte)),
            secret,
            start,
            pickup_until: AtomicU32::new(PICKUP_TICKS),
            sweep: AtomicUsize::new(0),
            slots: None,
            offload_after_packets: u64::MAX,
        }
    }

    /// The number of flows in the table.
    #[must_use]
    pub fn len(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().live()).sum()
    }

    /// Whether the table holds no flow.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory reserved for flows, in bytes; it is touched only as flows come.
    #[cfg(test)]
    #[must_use]
    pub(crate) fn reserved_bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().reserved_bytes()).sum()
    }

    /// Removes expired flows with a bounded amount of work, and returns how many. If it is called every 100 ms, it visits
    /// a table of the default size within seconds.
    pub fn expire(&self, now: Instant) -> usize {
        let now = self.tick(now);
        let mut removed = 0;
        let visits = SWEEP_SLOTS.div_ceil(SHARD_FLOWS).max(1);
        for _ in 0..visits {
            let shard_index = self.sweep.fetch_add(1, Ordering::Relaxed) % self.shards.len();
            removed += self.shards[shard_index].lock().expire(now, SWEEP_SLOTS / visits, &self.source_quotas);
        }
        removed
    }

    #[inline]
    fn tick(&self, now: Instant) -> Tick {
        let elapsed = now.saturating_duration_since(self.start);
        // A Tick holds 13 years.
        elapsed.as_secs() as Tick * TICKS_PER_SECOND + elapsed.subsec_millis() / (1000 / TICKS_PER_SECOND)
    }

    /// Chooses a shard by the upper half of the hash. The shard's own index uses the lower half.
    #[inline]
    fn shard_of(&self, hash: u64) -> usize {
        (hash >> 32) as usize & (self.shards.len() - 1)
    }

    /// Decides a packet other than an ICMP error or a later fragment, and tracks its flow.
    #[inline]
    pub(crate) fn packet<R: DecisionRecorder>(
        &self,
        cache: &mut FlowCache,
        log: &mut RuleLog,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
    ) -> FlowAdmission {
        recorder.note(|notes| notes.reached = PacketStage::Flow);

        let headers = packet.headers;
        let (layer, src_port, dst_port) = match &headers.transport {
            Transport::Tcp(tcp) => {
                if !tcp::flags_are_valid(tcp.flags) {
                    return FlowAdmission::Drop(DropReason::TcpFlags);
                }
                (UpperLayer::Tcp(tcp), tcp.src_port, tcp.dst_port)
            }
            Transport::Udp(udp) => (UpperLayer::Udp, udp.src_port, udp.dst_port),
            Transport::Icmp(icmp) => {
                let Some((src_port, dst_port)) = echo_ports(icmp.kind, icmp.id.unwrap_or(0)) else {
                    return FlowAdmission::Drop(DropReason::IcmpType);
                };
                let layer =
                    if early::is_echo_request(icmp.kind) { UpperLayer::EchoRequest } else { UpperLayer::EchoReply };
                (layer, src_port, dst_port)
            }
            Transport::Sctp(sctp) => (UpperLayer::Sctp(sctp), sctp.src_port, sctp.dst_port),
            Transport::Other | Transport::None => (UpperLayer::Other, 0, 0),
        };
        let key = FlowKey::new(headers.src, headers.dst, headers.protocol, src_port, dst_port);

        let now = match cache.clock {
            Some(clock) if clock.time == packet.now => clock.tick,
            _ => {
                let tick = self.tick(packet.now);
                cache.clock = Some(CachedTick { time: packet.now, tick });
                tick
            }
        };

        // The common case: this worker has seen the flow recently, and need not hash the key.
        let cache_slot = key.cache_slot(CACHE_SLOTS);
        let cached = cache.flows[cache_slot];
        if cached.key == key {
            let mut shard = self.shards[cached.shard as usize].lock();
            if shard.get(cached.handle).is_some() {
                let flow = FlowMatch { handle: cached.handle, direction: cached.direction };
                let observers = Observers { log, recorder };
                if let Some(admission) = self.continue_flow(&mut shard, observers, flow, &layer, packet, now) {
                    return admission;
                }

                // The flow has just ended. A new one with the same key belongs in the same shard.
                let hash = key.symmetric_hash(&self.secret);
                return self.open_flow(&mut shard, Observers { log, recorder }, &key, hash, &layer, packet, now);
            }
            // The cached flow is gone, but another with the same key may have replaced it.
        }

        let hash = key.symmetric_hash(&self.secret);
        let shard_index = self.shard_of(hash);
        let mut shard = self.shards[shard_index].lock();
        if let Some((handle, direction)) = shard.find(&key, hash) {
            cache.flows[cache_slot] = CachedFlow { key, shard: shard_index as u32, handle, direction };
            let flow = FlowMatch { handle, direction };
            let observers = Observers { log, recorder };
            if let Some(admission) = self.continue_flow(&mut shard, observers, flow, &layer, packet, now) {
                return admission;
            }
        }

        self.open_flow(&mut shard, Observers { log, recorder }, &key, hash, &layer, packet, now)
    }

    /// Decides a packet of a flow in the table. Returns `None` if the flow is over: it is then no longer in the table,
    /// and the packet may open another.
    #[inline]
    fn continue_flow<R: DecisionRecorder>(
        &self,
        shard: &mut ConntrackShard,
        observers: Observers<'_, R>,
        flow: FlowMatch,
        layer: &UpperLayer<'_>,
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) -> Option<FlowAdmission> {
        let Observers { log, recorder } = observers;
        let FlowMatch { handle, direction } = flow;

        shard.journal.note(handle.slot);
        let entry = shard.get(handle)?;
        if entry.expires <= now {
            shard.remove(handle.slot, &self.source_quotas);
            return None;
        }

        recorder.note(|notes| notes.flow = Some(flow_note(entry, direction)));
        if entry.revision != packet.tables.revision
            && let Err(admission) = recheck(entry, direction, recorder, packet, now)
        {
            // A flow whose labels must be requested again has not ended.
            if !matches!(admission, FlowAdmission::PendingLabels(_)) {
                self.end_denied(shard, handle, now);
            }
            return Some(admission);
        }
        recorder.note(|notes| {
            // The filter has already allowed this flow under these tables, and would give the same verdict again.
            if notes.decision.is_none() {
                notes.decision = Some(ask_filter(packet, &entry.original.tuple(), direction, FlowAge::Established));
            }
        });

        // The fast path may have moved the TCP windows since the last packet that came this way.
        if let Some(slot) = self.offload_slot(entry) {
            entry.load_windows(slot);
        }

        // Only `shard.assure` may set `entry.assured`, because it also takes the flow off the eviction list.
        let was_assured = entry.assured;
        let mut is_assured = was_assured;
        match (&mut entry.track, layer) {
            (ProtocolState::Tcp(track), UpperLayer::Tcp(segment)) => {
                // A first fragment does not tell the segment's length, so the windows cannot be followed any more.
                if packet.headers.is_partial() {
                    track.set_liberal();
                }

                match track.segment(segment, packet.headers.payload_len() as u32, direction) {
                    TcpVerdict::Pass => {
                        is_assured |= track.state == TcpState::Established;
                        entry.refresh(now);
                    }
                    TcpVerdict::PassUntouched => {}
                    TcpVerdict::Reopen => {
                        shard.remove(handle.slot, &self.source_quotas);
                        return None;
                    }
                    // Later segments overtook this one on the fast path. Its data has arrived, so nothing is lost.
                    TcpVerdict::Drop(DropReason::TcpWindow)
                        if entry.slot != NO_SLOT
                            && track.is_acknowledged(segment, packet.headers.payload_len() as u32, direction) =>
                    {
                        return Some(FlowAdmission::Drop(DropReason::TcpOvertaken));
                    }
                    TcpVerdict::Drop(reason) => return Some(FlowAdmission::Drop(reason)),
                }
                entry.replied |= direction == FlowDirection::Reply;
            }
            (ProtocolState::Sctp(track), UpperLayer::Sctp(sctp)) => {
                // An INIT from the far end opens a new association, unless it collides with ours. The filter is asked
                // first, so that a refused INIT cannot end the established one.
                let is_reversed = track.state == SctpState::Established && direction == FlowDirection::Reply;
                if sctp.is_init() && (is_reversed || track.state == SctpState::Closed) {
                    if is_reversed && let Err(refusal) = check_reversed(recorder, packet, &entry.reply.tuple()) {
                        return Some(refusal);
                    }
                    shard.remove(handle.slot, &self.source_quotas);
                    return None;
                }

                track.packet(sctp, direction);
                is_assured |= track.state == SctpState::Established;
                entry.replied |= direction == FlowDirection::Reply;
                entry.refresh(now);
            }
            // The other protocols have no handshake, so the first reply assures the flow.
            (track, layer) => {
                let is_expected = match layer {
                    UpperLayer::EchoRequest => direction == FlowDirection::Original,
                    UpperLayer::EchoReply => direction == FlowDirection::Reply,
                    UpperLayer::Tcp(_) | UpperLayer::Udp | UpperLayer::Other | UpperLayer::Sctp(_) => true,
                };
                if !is_expected || matches!(track, ProtocolState::Tcp(_)) {
                    return Some(FlowAdmission::Drop(DropReason::IcmpNoFlow));
                }

                entry.replied |= direction == FlowDirection::Reply;
                is_assured |= entry.replied;
                entry.is_long_lived |= now.wrapping_sub(entry.created) > SINGLE_EXCHANGE;
                entry.refresh(now);
            }
        }

        // A flow is offered to the fast path once it has had enough packets. One that is there keeps its slot up to date.
        entry.count(direction, packet.segments, packet.headers.total_len.into());
        let packets = entry.traffic[0].packets + entry.traffic[1].packets;
        if entry.offer_at <= now && (packets >= self.offload_after_packets || entry.slot != NO_SLOT) {
            self.update_offload(entry, log, packet, now);
        }

        if is_assured && !was_assured {
            shard.assure(handle);
        }
        Some(FlowAdmission::Pass)
    }

    /// Ends a flow that the filter no longer allows.
    ///
    /// While mid-stream pickup is possible, a connection stays in the table, and the filter checks each of its packets.
    /// Without the entry, its next packet could be mistaken for a reply in a connection that the far end opened.
    fn end_denied(&self, shard: &mut ConntrackShard, handle: FlowHandle, now: Tick) {
        let is_connection = shard.get(handle).is_some_and(|entry| entry.track.is_connection());
        if !is_connection || self.is_pickup_over(now) {
            shard.remove(handle.slot, &self.source_quotas);
        }
    }

    /// Whether the time in which mid-stream segments may create flows has passed.
    #[inline]
    fn is_pickup_over(&self, now: Tick) -> bool {
        now >= self.pickup_until.load(Ordering::Relaxed)
    }

    /// Whether a flow from `src` to `dst` exists and has neither expired nor closed.
    pub(crate) fn is_live(&self, protocol: u8, src: SocketAddr, dst: SocketAddr, now: Instant) -> bool {
        let key = FlowKey::new(src.ip(), dst.ip(), protocol, src.port(), dst.port());
        let now = self.tick(now);
        let hash = key.symmetric_hash(&self.secret);

        let mut shard = self.shards[self.shard_of(hash)].lock();
        let Some((handle, _)) = shard.find(&key, hash) else { return false };
        shard.get(handle).is_some_and(|entry| entry.expires > now && !entry.track.is_over())
    }
}

/// Asks the filter about a packet that would replace a flow of the other direction.
#[cold]
fn check_reversed<R: DecisionRecorder>(
    recorder: &mut R,
    packet: &ConntrackPacket<'_>,
    tuple: &FlowTuple,
) -> Result<(), FlowAdmission> {
    let decision = ask_filter(packet, tuple, FlowDirection::Original, FlowAge::New);
    recorder.note(|notes| {
        notes.reached = PacketStage::Policy;
        notes.flow = None;
        notes.decision = Some(decision);
    });

    if let Some(end) = decision.missing() {
        return Err(FlowAdmission::PendingLabels(end.address_in(tuple)));
    }
    if !decision.allows() {
        return Err(FlowAdmission::Drop(decision.drop_reason()));
    }
    Ok(())
}

/// Rechecks a flow that was admitted under other tables. `direction` is that of the current packet, whose path says
/// what the two ends are now.
#[cold]
fn recheck<R: DecisionRecorder>(
    entry: &mut FlowEntry,
    direction: FlowDirection,
    recorder: &mut R,
    packet: &ConntrackPacket<'_>,
    now: Tick,
) -> Result<(), FlowAdmission> {
    let tuple = entry.original.tuple();
    let decision = ask_filter(packet, &tuple, direction, FlowAge::Established);
    recorder.note(|notes| {
        notes.reached = PacketStage::Policy;
        notes.decision = Some(decision);
    });

    if let Some(end) = decision.missing() {
        return Err(FlowAdmission::PendingLabels(end.address_in(&tuple)));
    }
    match decision.action {
        FilterAction::Allow => entry.revision = packet.tables.revision,
        // A restored flow goes on while records from other members may still allow it. It keeps its old revision, so
        // it is checked again at its next packet.
        FilterAction::Deny | FilterAction::Reject
            if entry.restored && is_provisional(packet.tables, &tuple, decision, now) => {}
        FilterAction::Deny => return Err(FlowAdmission::Drop(DropReason::PolicyRevoked)),
        FilterAction::Reject => return Err(FlowAdmission::Reject(DropReason::PolicyRevoked)),
    }

    recorder.note(|notes| notes.reached = PacketStage::Flow);
    // The new tables may have given the far end another owner, or its peer another index.
    if let Some(peer) = packet.peer {
        entry.peer = peer.0;
    }
    Ok(())
}

/// Whether the filter might allow a refused flow once this host has heard from the other members.
fn is_provisional(tables: &PacketTables, tuple: &FlowTuple, refusal: FilterDecision, now: Tick) -> bool {
    now < CONVERGENCE_TICKS && tables.policy.depends_on_peers(tuple, refusal)
}

/// Asks the filter about a flow by the tuple of its first packet; `direction` is that of the packet at hand.
#[inline]
fn ask_filter(
    packet: &ConntrackPacket<'_>,
    tuple: &FlowTuple,
    direction: FlowDirection,
    age: FlowAge,
) -> FilterDecision {
    packet.tables.policy.decide_aged(tuple, original_ends(direction, packet.path), packet.path.labels, age)
}

/// The classes of a flow's original source and destination, from the path of a packet in this direction.
#[inline]
fn original_ends(direction: FlowDirection, path: &ResolvedPath) -> (EndClass, EndClass) {
    if direction == FlowDirection::Original { (path.from, path.to) } else { (path.to, path.from) }
}

/// Describes the flow of a packet for a trace or a capture.
fn flow_note(entry: &FlowEntry, direction: FlowDirection) -> FlowNote {
    FlowNote { state: snapshot::state_of(entry), is_reply: direction == FlowDirection::Reply }
}
