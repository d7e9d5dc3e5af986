//! Connection tracking: which packets belong to flows that the filter allowed.
//!
//! All workers share the table. It has a fixed capacity and is split into shards by a keyed hash that is equal for both
//! directions of a flow. A call holds one lock at a time and never across a system call. A source may use at most an
//! eighth of the table; beyond that, its own idle datagram flows are evicted. When a shard is full, unanswered flows
//! are evicted first, and an established flow is never evicted for a flow of another source. When the tables' revision
//! changes, every flow is checked against the filter again at its next packet.

mod egress;
mod entry;
mod handover;
mod idle;
mod key;
mod saved;
pub(crate) mod sctp;
#[cfg(test)]
mod sctp_tests;
mod shadow;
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
use overlay_wire::icmp::{QuotedPacket, QuotedTransport};
use overlay_wire::packet::{Headers, SctpHeader, Transport};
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
use crate::path::{PathExit, ResolvedPath};
use crate::policy::pod_policy::FlowAge;
use crate::policy::{FilterDecision, FlowTuple, RuleLog};
use crate::reason::DropReason;
use crate::slots::SharedSlots;
use crate::tables::PacketTables;
pub(crate) use entry::FlowEntry;
use entry::{MOMENT, NO_SLOT, ProtocolState, TICKS_PER_SECOND, Tick};
pub(crate) use key::FlowKey;
use sctp::{SctpState, SctpTrack};
use shard::{ConntrackShard, FlowHandle};
use share::SourceShares;
pub(crate) use tcp::FlowDirection;
use tcp::{TcpState, TcpTrack, TcpVerdict};

#[doc(hidden)]
pub use crate::former_names::conntrack::*;

/// Flows in a shard, at most; small enough that a lock is held for nanoseconds.
const SHARD_FLOWS: usize = 4096;
/// The divisor of the table's capacity that gives one source's quota.
const SOURCE_SHARE: usize = 8;
/// How long after a start without saved flows a mid-stream segment may create a flow.
const PICKUP_TICKS: Tick = 60 * TICKS_PER_SECOND;
/// How long after a start this host may still be waiting to hear from other members. They exchange records within
/// seconds of first contact, and only then does it know which networks, services and prefixes exist.
const CONVERGENCE_TICKS: Tick = 10 * TICKS_PER_SECOND;
/// Slots swept by one call of [`Conntrack::expire`].
const SWEEP_SLOTS: usize = 4096;
/// Slots of the last-flow cache.
const CACHE_SLOTS: usize = 256;

/// The flow table.
#[derive(Debug)]
pub struct Conntrack {
    shards: Box<[Mutex<ConntrackShard>]>,
    shares: SourceShares,
    secret: [u8; 16],
    start: Instant,
    /// The deadline for creating flows from mid-stream segments.
    pickup_until: AtomicU32,
    sweep: AtomicUsize,
    /// The memory of the kernel's fast path, if there is one.
    slots: Option<SharedSlots>,
    /// A flow with this many packets is offered to the fast path.
    offer_after: u64,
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

/// A cache of recent flow lookups, so that further packets of a flow cost one comparison each.
#[derive(Clone, Debug)]
pub(crate) struct FlowCache {
    flows: [CachedFlow; CACHE_SLOTS],
    /// The time of the last packet, and its tick. All packets of a worker's batch have the same time.
    clock: Option<(Instant, Tick)>,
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
        // No packet has an all-zero key: the unspecified address is refused before.
        let none = CachedFlow {
            key: FlowKey::default(),
            shard: 0,
            handle: FlowHandle::default(),
            direction: FlowDirection::Original,
        };
        Self { flows: [none; CACHE_SLOTS], clock: None }
    }
}

/// A packet's upper layer, classified for the table.
enum UpperLayer<'a> {
    Tcp(&'a overlay_wire::packet::TcpHeader),
    EchoRequest,
    EchoReply,
    Udp,
    Other,
    Sctp(&'a SctpHeader),
}

impl Conntrack {
    /// Makes a table for about `capacity` flows; `secret` keys its hashes and `start` is its time zero.
    #[must_use]
    pub fn new(capacity: usize, secret: [u8; 16], start: Instant) -> Self {
        let capacity = capacity.max(64);
        let shards = capacity.div_ceil(SHARD_FLOWS).next_power_of_two();
        let per_shard = capacity.div_ceil(shards);
        let limit = u32::try_from(capacity.div_ceil(SOURCE_SHARE)).unwrap_or(u32::MAX);
        Self {
            shards: (0..shards).map(|_| Mutex::new(ConntrackShard::new(per_shard))).collect(),
            shares: SourceShares::new(limit, secret.map(|byte| !byte)),
            secret,
            start,
            pickup_until: AtomicU32::new(PICKUP_TICKS),
            sweep: AtomicUsize::new(0),
            slots: None,
            offer_after: u64::MAX,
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
    #[must_use]
    pub fn reserved_bytes(&self) -> usize {
        self.shards.iter().map(|shard| shard.lock().reserved_bytes()).sum()
    }

    /// Removes expired flows with a bounded amount of work; called every 100 ms it visits the whole table within seconds.
    pub fn expire(&self, now: Instant) -> usize {
        let now = self.tick(now);
        let mut removed = 0;
        let visits = SWEEP_SLOTS.div_ceil(SHARD_FLOWS).max(1);
        for _ in 0..visits {
            let at = self.sweep.fetch_add(1, Ordering::Relaxed) % self.shards.len();
            removed += self.shards[at].lock().expire(now, SWEEP_SLOTS / visits, &self.shares);
        }
        removed
    }

    #[inline]
    fn tick(&self, now: Instant) -> Tick {
        let elapsed = now.saturating_duration_since(self.start);
        // A Tick holds 13 years.
        elapsed.as_secs() as Tick * TICKS_PER_SECOND + elapsed.subsec_millis() / (1000 / TICKS_PER_SECOND)
    }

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
        let (message, ports) = match &headers.transport {
            Transport::Tcp(tcp) => {
                if !tcp::flags_are_valid(tcp.flags) {
                    return FlowAdmission::Drop(DropReason::TcpFlags);
                }
                (UpperLayer::Tcp(tcp), (tcp.src_port, tcp.dst_port))
            }
            Transport::Udp(udp) => (UpperLayer::Udp, (udp.src_port, udp.dst_port)),
            Transport::Icmp(icmp) => {
                let Some(ports) = echo_ports(icmp.kind, icmp.id.unwrap_or(0)) else {
                    return FlowAdmission::Drop(DropReason::IcmpType);
                };
                let request = early::is_echo_request(icmp.kind);
                (if request { UpperLayer::EchoRequest } else { UpperLayer::EchoReply }, ports)
            }
            Transport::Sctp(sctp) => (UpperLayer::Sctp(sctp), (sctp.src_port, sctp.dst_port)),
            Transport::Other | Transport::None => (UpperLayer::Other, (0, 0)),
        };
        let key = FlowKey::new(headers.src, headers.dst, headers.protocol, ports.0, ports.1);
        let now = match cache.clock {
            Some((time, tick)) if time == packet.now => tick,
            _ => cache.clock.insert((packet.now, self.tick(packet.now))).1,
        };
        let slot = key.cache_slot(CACHE_SLOTS);
        let cached = cache.flows[slot];
        if cached.key == key {
            let mut shard = self.shards[cached.shard as usize].lock();
            if shard.get(cached.handle).is_some() {
                return match self.continue_flow(
                    &mut shard,
                    (log, recorder),
                    (cached.handle, cached.direction),
                    &message,
                    packet,
                    now,
                ) {
                    Some(admission) => admission,
                    None => {
                        let hash = key.symmetric_hash(&self.secret);
                        self.admit(&mut shard, log, recorder, (&key, hash), &message, packet, now)
                    }
                };
            }
        }
        let hash = key.symmetric_hash(&self.secret);
        let at = self.shard_of(hash);
        let mut shard = self.shards[at].lock();
        if let Some((handle, direction)) = shard.find(&key, hash) {
            cache.flows[slot] = CachedFlow { key, shard: at as u32, handle, direction };
            if let Some(admission) =
                self.continue_flow(&mut shard, (log, recorder), (handle, direction), &message, packet, now)
            {
                return admission;
            }
        }
        self.admit(&mut shard, log, recorder, (&key, hash), &message, packet, now)
    }

    /// Decides a packet of a flow in the table; `None` when the flow is over and the packet may open another.
    #[inline]
    fn continue_flow<R: DecisionRecorder>(
        &self,
        shard: &mut ConntrackShard,
        (log, recorder): (&mut RuleLog, &mut R),
        (handle, direction): (FlowHandle, FlowDirection),
        message: &UpperLayer<'_>,
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) -> Option<FlowAdmission> {
        shard.journal.note(handle.slot);
        let entry = shard.get(handle)?;
        if entry.expires <= now {
            shard.remove(handle.slot, &self.shares);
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
                notes.decision = Some(ask(packet, &entry.original.tuple(), direction, FlowAge::Established));
            }
        });
        if let Some(slot) = self.slot_of(entry) {
            entry.load_windows(slot);
        }
        let was_assured = entry.assured;
        let mut assured = was_assured;
        match (&mut entry.track, message) {
            (ProtocolState::Tcp(track), UpperLayer::Tcp(segment)) => {
                if packet.headers.is_partial() {
                    track.set_liberal();
                }
                match track.segment(segment, packet.headers.payload_len() as u32, direction) {
                    TcpVerdict::Pass => {
                        assured |= track.state == TcpState::Established;
                        entry.refresh(now);
                    }
                    TcpVerdict::PassUntouched => {}
                    TcpVerdict::Reopen => {
                        shard.remove(handle.slot, &self.shares);
                        return None;
                    }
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
                // An INIT from the far end opens a new association, unless it collides with ours.
                let is_reversed = track.state == SctpState::Established && direction == FlowDirection::Reply;
                if sctp.is_init() && (is_reversed || track.state == SctpState::Closed) {
                    if is_reversed && let Some(refusal) = refuse_reversed(recorder, packet, &entry.reply.tuple()) {
                        return Some(refusal);
                    }
                    shard.remove(handle.slot, &self.shares);
                    return None;
                }
                track.packet(sctp, direction);
                assured |= track.state == SctpState::Established;
                entry.replied |= direction == FlowDirection::Reply;
                entry.refresh(now);
            }
            (track, message) => {
                let expected = match message {
                    UpperLayer::EchoRequest => direction == FlowDirection::Original,
                    UpperLayer::EchoReply => direction == FlowDirection::Reply,
                    UpperLayer::Tcp(_) | UpperLayer::Udp | UpperLayer::Other | UpperLayer::Sctp(_) => true,
                };
                if !expected || matches!(track, ProtocolState::Tcp(_)) {
                    return Some(FlowAdmission::Drop(DropReason::IcmpNoFlow));
                }
                entry.replied |= direction == FlowDirection::Reply;
                assured |= entry.replied;
                entry.lasts |= now.wrapping_sub(entry.created) > MOMENT;
                entry.refresh(now);
            }
        }
        entry.count(direction, packet.segments, packet.headers.total_len.into());
        let packets = entry.traffic[0].packets + entry.traffic[1].packets;
        if entry.offer_at <= now && (packets >= self.offer_after || entry.slot != NO_SLOT) {
            self.follow_up(entry, log, packet, now);
        }
        if assured && !was_assured {
            shard.assure(handle);
        }
        Some(FlowAdmission::Pass)
    }

    /// Ends a flow that the filter no longer allows. While mid-stream pickup is possible, the entry stays and the
    /// filter checks each of its packets. Otherwise its next packet would be mistaken for a reply in a connection that
    /// the far end opened.
    fn end_denied(&self, shard: &mut ConntrackShard, handle: FlowHandle, now: Tick) {
        let is_connection = shard.get(handle).is_some_and(|entry| entry.track.is_connection());
        if !is_connection || now >= self.pickup_until.load(Ordering::Relaxed) {
            shard.remove(handle.slot, &self.shares);
        }
    }

    /// Decides a packet that belongs to no flow: checks the filter, and tracks the flow if it may pass.
    #[cold]
    #[expect(clippy::too_many_arguments, reason = "all of it is at hand where it is called")]
    fn admit<R: DecisionRecorder>(
        &self,
        shard: &mut ConntrackShard,
        log: &mut RuleLog,
        recorder: &mut R,
        (key, hash): (&FlowKey, u64),
        message: &UpperLayer<'_>,
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) -> FlowAdmission {
        let payload_len = packet.headers.payload_len() as u32;
        let tables = packet.tables;
        recorder.note(|notes| (notes.flow, notes.decision) = (None, None));
        let mut direction = FlowDirection::Original;
        let is_mid_stream = matches!(message, UpperLayer::Tcp(tcp) if !tcp.flags.syn())
            || matches!(message, UpperLayer::Sctp(sctp) if !sctp.is_init());
        let age = if is_mid_stream { FlowAge::Established } else { FlowAge::New };
        let track = match message {
            UpperLayer::Tcp(tcp) if tcp.flags.syn() && !tcp.flags.ack() => {
                ProtocolState::Tcp(TcpTrack::open(tcp, payload_len))
            }
            UpperLayer::Tcp(tcp) => {
                // A gateway takes over connections at any time. Their own host has tracked them from the start.
                let is_too_late = now >= self.pickup_until.load(Ordering::Relaxed) && !packet.is_at_gateway();
                if tcp.flags.rst() || tcp.flags.syn() || is_too_late {
                    return FlowAdmission::Drop(DropReason::TcpNoFlow);
                }
                match pick_up(recorder, key, packet, DropReason::TcpNoFlow) {
                    Ok(found) => direction = found,
                    Err(admission) => return admission,
                }
                ProtocolState::Tcp(TcpTrack::pick_up(tcp, payload_len, direction))
            }
            UpperLayer::Sctp(sctp) if sctp.is_init() => ProtocolState::Sctp(SctpTrack::new(SctpState::Opening)),
            UpperLayer::Sctp(sctp) => {
                let is_open = |key: FlowKey, direction| ask(packet, &key.tuple(), direction, FlowAge::New).allows();
                let is_further_path = || {
                    sctp.chunk == overlay_wire::packet::SctpHeader::HEARTBEAT
                        && is_open(*key, FlowDirection::Original)
                        && is_open(key.reversed(), FlowDirection::Reply)
                };
                if !sctp::is_associated(sctp) || now >= self.pickup_until.load(Ordering::Relaxed) && !is_further_path()
                {
                    return FlowAdmission::Drop(DropReason::SctpNoFlow);
                }
                match pick_up(recorder, key, packet, DropReason::SctpNoFlow) {
                    Ok(found) => direction = found,
                    Err(admission) => return admission,
                }
                ProtocolState::Sctp(SctpTrack::new(SctpState::Established))
            }
            UpperLayer::EchoReply => return FlowAdmission::Drop(DropReason::IcmpNoFlow),
            UpperLayer::EchoRequest => ProtocolState::Echo,
            UpperLayer::Udp => ProtocolState::Udp,
            UpperLayer::Other => ProtocolState::Other,
        };
        if direction == FlowDirection::Original {
            let tuple = key.tuple();
            let decision = ask(packet, &tuple, FlowDirection::Original, age);
            recorder.note(|notes| (notes.reached, notes.decision) = (PacketStage::Policy, Some(decision)));
            if R::IS_REAL {
                tables.policy.record(&tuple, decision, log);
                log.flow_events.note(&tables.policy, &tuple, (decision, ends(direction, packet.path)), packet.now);
            }
            if let Some(of) = decision.missing() {
                return FlowAdmission::PendingLabels(of.of(&tuple));
            }
            match decision.action {
                FilterAction::Allow => {
                    if R::IS_REAL
                        && tables.policy.introduces()
                        && let PathExit::Peer(peer) = packet.path.exit
                    {
                        log.introductions.note(tuple.src, peer, tables.revision);
                    }
                }
                // A sender that gets no reply retries, and by then we will have heard from the other members.
                FilterAction::Reject if may_change(tables, &tuple, decision, now) => {
                    return FlowAdmission::Drop(decision.drop_reason());
                }
                FilterAction::Deny => return FlowAdmission::Drop(decision.drop_reason()),
                FilterAction::Reject => return FlowAdmission::Reject(decision.drop_reason()),
            }
        }
        recorder.note(|notes| notes.reached = PacketStage::Table);
        let original = if direction == FlowDirection::Original { *key } else { key.reversed() };
        let source = original.source();
        let is_proxy_with_space = || tables.proxies.contains(&packet.headers.src) && self.shares.allows_proxy(source);
        if !self.shares.allows(source) && !is_proxy_with_space() {
            // A gateway address stands for many clients, and one that floods must not lock the others out.
            let has_space = shard.evict_idle_from(source, now, &self.shares)
                || tables.is_gateway_address(packet.headers.src) && shard.remove_unconnected_from(source, &self.shares);
            if !has_space || !self.shares.allows(source) {
                return FlowAdmission::Drop(DropReason::SourceShare);
            }
        }
        let peer = packet.peer.map_or(u32::MAX, |peer| peer.0);
        let mut entry = FlowEntry::new(original, track, now, tables.revision, peer);
        if direction == FlowDirection::Reply {
            entry.replied = true;
        }
        entry.assured = is_mid_stream;
        if let ProtocolState::Tcp(track) = &mut entry.track {
            entry.assured = track.state == TcpState::Established;
            // The connection may go through another gateway for a while, and come back.
            if packet.headers.is_partial() || packet.is_at_gateway() {
                track.set_liberal();
            }
        }
        entry.count(direction, packet.segments, packet.headers.total_len.into());
        match shard.insert(entry, hash, now, &self.shares) {
            Some(_) => FlowAdmission::Pass,
            None => FlowAdmission::Drop(DropReason::ConntrackFull),
        }
    }

    /// Whether a flow from `src` to `dst` exists and has neither expired nor closed.
    pub(crate) fn is_live(&self, protocol: u8, src: SocketAddr, dst: SocketAddr, now: Instant) -> bool {
        let key = FlowKey::new(src.ip(), dst.ip(), protocol, src.port(), dst.port());
        let (now, hash) = (self.tick(now), key.symmetric_hash(&self.secret));
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let found = shard.find(&key, hash);
        let entry = found.and_then(|(handle, _)| shard.get(handle));
        entry.is_some_and(|entry| entry.expires > now && !entry.track.is_over())
    }

    /// Decides an ICMP error by the packet it quotes, which must have been sent by the error's receiver in a live flow.
    pub(crate) fn icmp_error<R: DecisionRecorder>(
        &self,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
        bytes: &[u8],
    ) -> FlowAdmission {
        recorder.note(|notes| notes.reached = PacketStage::Flow);
        let quote = QuotedPacket::parse(bytes, packet.headers).filter(|quote| quote.src == packet.headers.dst);
        let Some((key, quoted_seq)) = quote.as_ref().and_then(quoted_flow) else {
            return FlowAdmission::Drop(DropReason::IcmpUnrelated);
        };
        let now = self.tick(packet.now);
        let hash = key.symmetric_hash(&self.secret);
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let Some((handle, direction)) = shard.find(&key, hash) else {
            return FlowAdmission::Drop(DropReason::IcmpUnrelated);
        };
        let Some(entry) = shard.get(handle).filter(|entry| entry.expires > now) else {
            return FlowAdmission::Drop(DropReason::IcmpUnrelated);
        };
        recorder.note(|notes| notes.flow = Some(flow_note(entry, direction.opposite())));
        if entry.revision != packet.tables.revision {
            // The error travels in the opposite direction to the packet it quotes.
            match recheck(entry, direction.opposite(), recorder, packet, now) {
                Ok(()) => {}
                Err(FlowAdmission::PendingLabels(_)) => return FlowAdmission::Drop(DropReason::IdentityUnknown),
                Err(admission) => {
                    self.end_denied(&mut shard, handle, now);
                    return admission;
                }
            }
        }
        if let Some(slot) = self.slot_of(entry) {
            entry.load_windows(slot);
        }
        let sent = direction == FlowDirection::Original || entry.replied;
        let plausible = match (&entry.track, quoted_seq) {
            (ProtocolState::Tcp(track), Some(seq)) => track.quotes(seq, direction),
            _ => true,
        };
        if !sent || !plausible {
            return FlowAdmission::Drop(DropReason::IcmpUnrelated);
        }
        match entry.icmp_error(now) {
            Ok(()) => FlowAdmission::Pass,
            Err(reason) => FlowAdmission::Drop(reason),
        }
    }
}

/// The two "ports" of an echo message: the request's source port is the identifier; other messages belong to no flow.
#[inline]
fn echo_ports(kind: u8, id: u16) -> Option<(u16, u16)> {
    match kind {
        8 | 128 => Some((id, 0)),
        0 | 129 => Some((0, id)),
        _ => None,
    }
}

/// The flow a quote belongs to, and its TCP sequence number.
fn quoted_flow(quote: &QuotedPacket) -> Option<(FlowKey, Option<u32>)> {
    let (ports, seq) = match quote.transport {
        QuotedTransport::Tcp { src_port, dst_port, seq } => ((src_port, dst_port), Some(seq)),
        QuotedTransport::Udp { src_port, dst_port } | QuotedTransport::Sctp { src_port, dst_port } => {
            ((src_port, dst_port), None)
        }
        QuotedTransport::Icmp { kind, id, .. } => (echo_ports(kind, id)?, None),
        QuotedTransport::Other => ((0, 0), None),
        QuotedTransport::LaterFragment => return None,
    };
    Some((FlowKey::new(quote.src, quote.dst, quote.protocol, ports.0, ports.1), seq))
}

/// Finds the direction of a packet from the middle of an unknown connection. It is dropped as `no_flow` if the filter allows neither.
fn pick_up<R: DecisionRecorder>(
    recorder: &mut R,
    key: &FlowKey,
    packet: &ConntrackPacket<'_>,
    no_flow: DropReason,
) -> Result<FlowDirection, FlowAdmission> {
    let tuple = key.tuple();
    let forward = ask(packet, &tuple, FlowDirection::Original, FlowAge::Established);
    let backward = ask(packet, &tuple.reversed(), FlowDirection::Reply, FlowAge::Established);
    // If the rules allow both directions, guess from the ports who opened the connection: the server has the lower one.
    // Later rules are checked against that direction.
    let is_answer = !packet.is_egress() && backward.allows() && (tuple.src_port < tuple.dst_port || !forward.allows());
    let is_opener = forward.allows() && !is_answer;
    recorder.note(|notes| notes.decision = Some(if is_opener { forward } else { backward }));
    if is_answer || is_opener {
        return Ok(if is_opener { FlowDirection::Original } else { FlowDirection::Reply });
    }
    let missing = |decision: FilterDecision, tuple| Some(decision.missing()?.of(&tuple));
    let Some(address) = missing(forward, tuple).or(missing(backward, tuple.reversed())) else {
        return Err(FlowAdmission::Drop(no_flow));
    };
    recorder.note(|notes| notes.reached = PacketStage::Policy);
    Err(FlowAdmission::PendingLabels(address))
}

/// Asks the filter about a packet that would replace a flow of the other direction; `None` if it may.
#[cold]
fn refuse_reversed<R: DecisionRecorder>(
    recorder: &mut R,
    packet: &ConntrackPacket<'_>,
    tuple: &FlowTuple,
) -> Option<FlowAdmission> {
    let decision = ask(packet, tuple, FlowDirection::Original, FlowAge::New);
    recorder.note(|notes| (notes.reached, notes.flow, notes.decision) = (PacketStage::Policy, None, Some(decision)));
    match decision.missing() {
        Some(of) => Some(FlowAdmission::PendingLabels(of.of(tuple))),
        None => (!decision.allows()).then(|| FlowAdmission::Drop(decision.drop_reason())),
    }
}

/// Rechecks a flow that was admitted under other tables. `direction` is that of the current packet, whose path says
/// what the two ends are now. A restored flow is not ended while records from other members may still allow it; it is
/// checked again at its next packet.
#[cold]
fn recheck<R: DecisionRecorder>(
    entry: &mut FlowEntry,
    direction: FlowDirection,
    recorder: &mut R,
    packet: &ConntrackPacket<'_>,
    now: Tick,
) -> Result<(), FlowAdmission> {
    let tuple = entry.original.tuple();
    let decision = ask(packet, &tuple, direction, FlowAge::Established);
    recorder.note(|notes| (notes.reached, notes.decision) = (PacketStage::Policy, Some(decision)));
    if let Some(of) = decision.missing() {
        return Err(FlowAdmission::PendingLabels(of.of(&tuple)));
    }
    match decision.action {
        FilterAction::Allow => entry.revision = packet.tables.revision,
        FilterAction::Deny | FilterAction::Reject
            if entry.restored && may_change(packet.tables, &tuple, decision, now) => {}
        FilterAction::Deny => return Err(FlowAdmission::Drop(DropReason::PolicyRevoked)),
        FilterAction::Reject => return Err(FlowAdmission::Reject(DropReason::PolicyRevoked)),
    }
    recorder.note(|notes| notes.reached = PacketStage::Flow);
    if let Some(peer) = packet.peer {
        entry.peer = peer.0;
    }
    Ok(())
}

/// Whether the filter might allow a refused flow once we have heard from the other members.
fn may_change(tables: &PacketTables, tuple: &FlowTuple, refusal: FilterDecision, now: Tick) -> bool {
    now < CONVERGENCE_TICKS && tables.policy.depends_on_peers(tuple, refusal)
}

/// Asks the filter about a flow by the tuple of its first packet; `direction` is that of the packet at hand.
#[inline]
fn ask(packet: &ConntrackPacket<'_>, tuple: &FlowTuple, direction: FlowDirection, age: FlowAge) -> FilterDecision {
    packet.tables.policy.decide_aged(tuple, ends(direction, packet.path), packet.path.labels, age)
}

/// The two ends of a flow's first packet, from the path of a packet in this direction.
#[inline]
fn ends(direction: FlowDirection, path: &ResolvedPath) -> (EndClass, EndClass) {
    if direction == FlowDirection::Original { (path.from, path.to) } else { (path.to, path.from) }
}

/// Whether `ip` matches an optional prefix.
fn selected(prefix: Option<overlay_wire::Prefix>, ip: IpAddr) -> bool {
    prefix.is_none_or(|prefix| prefix.contains(ip))
}

/// Describes the flow of a packet for a trace or a capture.
fn flow_note(entry: &FlowEntry, direction: FlowDirection) -> FlowNote {
    FlowNote { state: snapshot::state_of(entry), is_reply: direction == FlowDirection::Reply }
}
