//! The packet path of one worker: every packet enters here and leaves with a verdict.
//!
//! A packet passes these stages in order, and the first that refuses it decides:
//!
//! 1. `early` refuses addresses and messages that never belong on the overlay.
//! 2. `path` checks the source against its owner, and finds the next hop.
//! 3. `fragment` makes the later fragments of a datagram follow the first. They skip the next stage.
//! 4. `conntrack` passes the packets of known flows, and asks the filter about new ones.
//! 5. The TCP MSS is clamped, and the packet is checked against the peer's MTU.
//! 6. Rate limits defer or drop it.
//!
//! An engine belongs to one worker and has no lock of its own. The shared flow table locks a shard only for the length
//! of a call. A pending packet is not counted until it is passed or dropped.

mod egress;
mod underlay;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::mesh::is_ticket;
use overlay_wire::packet::{Headers, ParseError, Transport};
use overlay_wire::{Mtu, PeerIndex, mss};

use crate::conntrack::{Conntrack, ConntrackPacket, ConntrackSelector, FlowAdmission, FlowCache, FlowSnapshot};
use crate::early;
use crate::fragment::{FragmentTable, FragmentVerdict};
use crate::limiter::ReplyLimiter;
use crate::note::{DecisionRecorder, NoopRecorder, PacketStage, SizeNote, TraceNotes, TraceRecorder};
use crate::path::{PathCache, PathExit, ResolvedPath};
use crate::policy::{FlowEventBatch, FlowTuple, RequestInspection, RuleEvent, RuleLog};
use crate::rate::PacketCost;
use crate::reason::{DropReason, EngineCounters};
use crate::reply::{self, ReplyKind};
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::{PacketOrigin, ReleasedFragment, ReplyBuffer, Verdict};

/// The shortest time between two sweeps by [`Engine::expire`].
const MIN_SWEEP_INTERVAL: Duration = Duration::from_millis(20);

/// Bounds of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineLimits {
    /// Flows tracked at once. Each reserves 256 bytes of memory, which is touched only when it is used.
    pub conntrack_entries: usize,
}

impl Default for EngineLimits {
    fn default() -> Self {
        Self { conntrack_entries: 262_144 }
    }
}

/// The packet path of one worker: a handle to the shared flow table, with the worker's own fragments and counters.
///
/// The TCP checksum of a SYN must be complete when it is handed in, because its MSS option may be lowered in place.
#[derive(Debug)]
pub struct Engine {
    conntrack: Arc<Conntrack>,
    flow_cache: FlowCache,
    path_cache: PathCache,
    log: RuleLog,
    fragments: FragmentTable,
    reply_limiter: ReplyLimiter,
    /// A separate limiter for service refusals, which outsiders can trigger. They must not starve path MTU errors.
    refusal_limiter: ReplyLimiter,
    counters: EngineCounters,
    /// Time zero for the fragment table and the reply limiters.
    start: Instant,
    last_sweep: Instant,
    /// The delay that rate limits impose on the packet that was decided last.
    delay: Duration,
}

/// The result of the stages up to connection tracking, before it becomes a verdict.
enum CheckResult {
    Pass(ResolvedPath),
    PendingFragment,
    PendingLabels(IpAddr),
    Drop(DropReason),
    DropWithReply(DropReason, ReplyKind),
}

/// A packet to be decided, with its context.
#[derive(Clone, Copy, Debug)]
pub struct PacketQuery<'a> {
    /// Its origin.
    pub origin: PacketOrigin,
    /// Its headers.
    pub headers: &'a Headers,
    /// The largest IP packet after segmentation; 0 for a packet from a peer.
    pub segment_len: usize,
    /// The number of packets after segmentation.
    pub segments: u32,
}

/// A [`PacketQuery`] with the tables and the time to decide it by.
struct PacketContext<'a> {
    tables: &'a PacketTables,
    origin: PacketOrigin,
    headers: &'a Headers,
    segment_len: usize,
    segments: u32,
    now: Instant,
}

impl Engine {
    /// Makes the first worker's engine and the flow table. `seed` keys the table's hashes; mid-stream TCP segments may
    /// create flows for 60 s after `start`.
    #[must_use]
    pub fn new(limits: EngineLimits, seed: [u8; 16], start: Instant) -> Self {
        Self::for_worker(&Arc::new(Conntrack::new(limits.conntrack_entries, seed, start)), start)
    }

    /// Makes another worker's engine over the same flow table.
    #[must_use]
    pub fn for_worker(conntrack: &Arc<Conntrack>, start: Instant) -> Self {
        Self {
            conntrack: Arc::clone(conntrack),
            flow_cache: FlowCache::new(),
            path_cache: PathCache::new(),
            log: RuleLog::new(),
            fragments: FragmentTable::default(),
            reply_limiter: ReplyLimiter::new(),
            refusal_limiter: ReplyLimiter::new(),
            counters: EngineCounters::default(),
            start,
            last_sweep: start,
            delay: Duration::ZERO,
        }
    }

    /// The flow table, shared by all workers; flows can be listed and removed through it from any thread.
    #[must_use]
    pub fn conntrack(&self) -> &Arc<Conntrack> {
        &self.conntrack
    }

    /// Decides a packet read from the TUN. `segment_len` is the largest IP packet after segmentation and `segments` how
    /// many there will be (the packet's length and 1 unless it is a super-packet).
    #[expect(clippy::too_many_arguments, reason = "one call per packet; a struct would be built for each")]
    pub fn outbound(
        &mut self,
        tables: &PacketTables,
        headers: &Headers,
        packet: &mut [u8],
        segment_len: usize,
        segments: u32,
        now: Instant,
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        let context = PacketContext { tables, origin: PacketOrigin::Tun, headers, segment_len, segments, now };
        self.decide(&mut NoopRecorder, &context, packet, reply)
    }

    /// Decides a packet decapsulated from a peer. The caller has authenticated `from`, or checked its outer source.
    #[expect(clippy::too_many_arguments, reason = "one call per packet; a struct would be built for each")]
    pub fn inbound(
        &mut self,
        tables: &PacketTables,
        from: PeerIndex,
        headers: &Headers,
        packet: &mut [u8],
        segments: u32,
        now: Instant,
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        let context =
            PacketContext { tables, origin: PacketOrigin::Peer(from), headers, segment_len: 0, segments, now };
        self.decide(&mut NoopRecorder, &context, packet, reply)
    }

    /// Decides a packet like [`Engine::outbound`] or [`Engine::inbound`], depending on the packet's origin. Also returns
    /// notes on how it was decided.
    pub fn explained(
        &mut self,
        tables: &PacketTables,
        query: &PacketQuery<'_>,
        packet: &mut [u8],
        now: Instant,
        reply: &mut ReplyBuffer,
    ) -> (Verdict, TraceNotes) {
        let PacketQuery { origin, headers, segment_len, segments } = *query;
        let context = PacketContext { tables, origin, headers, segment_len, segments, now };
        let mut notes = TraceNotes::default();
        let verdict = self.decide(&mut notes, &context, packet, reply);
        (verdict, notes)
    }

    /// The time for which a rate limit defers the packet that was decided last.
    #[inline]
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Counts packets that had to be deferred and found the queue full.
    pub fn count_queue_full(&mut self, segments: u32) {
        self.counters.count_drop(DropReason::RateLimit, segments);
    }

    /// Counts a packet that could not be parsed.
    pub fn malformed(&mut self, _error: &ParseError) -> Verdict {
        self.counters.count_drop(DropReason::Malformed, 1);
        Verdict::Drop(DropReason::Malformed)
    }

    /// Runs all stages on a packet, and counts the outcome.
    #[inline]
    fn decide<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        context: &PacketContext<'_>,
        packet: &mut [u8],
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        let headers = context.headers;
        self.delay = Duration::ZERO;

        let path = match self.check(recorder, context, packet) {
            CheckResult::Pass(path) => path,
            CheckResult::PendingFragment => return Verdict::PendingFragment,
            CheckResult::PendingLabels(address) => return Verdict::PendingLabels(address),
            CheckResult::Drop(reason) => {
                self.counters.count_drop(reason, context.segments);
                return Verdict::Drop(reason);
            }
            CheckResult::DropWithReply(reason, kind) => {
                return self.drop_with_reply(context, packet, reason, kind, reply);
            }
        };

        recorder.note(|notes| {
            notes.set_path(&path);
            notes.reached = PacketStage::Size;
            notes.size = size_note(context, &path);
        });
        clamp_mss(context, &path, packet);
        let fragment_to = match check_mtu(context.tables, &path, headers, context.segment_len) {
            MtuFit::Whole => None,
            MtuFit::Fragmented(mtu) => Some(mtu),
            MtuFit::TooBig(mtu) => {
                return self.drop_with_reply(context, packet, DropReason::TooBig, ReplyKind::TooBig(mtu), reply);
            }
        };

        // Rate limits come last, so that a packet which another stage drops uses up no tokens.
        if !context.tables.rates.is_empty() {
            match check_rates(recorder, context, &path) {
                Ok(delay) => self.delay = delay,
                Err(reason) => {
                    self.counters.count_drop(reason, context.segments);
                    return Verdict::Drop(reason);
                }
            }
        }

        self.accept(context, &path, fragment_to)
    }

    /// Runs the stages up to and including connection tracking.
    #[inline]
    fn check<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        context: &PacketContext<'_>,
        packet: &[u8],
    ) -> CheckResult {
        let PacketContext { tables, origin, headers, segments, now, .. } = *context;

        // Each host has a metadata service of its own, so link-local addresses are never allowed from a peer.
        let link_local = if origin == PacketOrigin::Tun { &tables.link_local[..] } else { &[] };
        if let Err(reason) = early::check(headers, |address| tables.may_call_reserved(address, link_local))
            && !is_ticket_traffic(context, reason)
        {
            return CheckResult::Drop(reason);
        }

        recorder.note(|notes| {
            notes.reached = PacketStage::Path;
            notes.source = Some(tables.owner(headers.src));
            notes.target = Some(tables.owner(headers.dst));
            notes.spoke = tables.spoke(headers.src).or_else(|| tables.spoke(headers.dst));
        });
        let mut found = self.path_cache.find(tables, origin, headers.src, headers.dst);
        if let Ok(carried @ ResolvedPath { leg: Some(_), .. }) = found {
            found = underlay::path(&self.conntrack, context, packet, carried);
        }
        // An egress rule overrides the ordinary result, even a refusal. Link-local and carried traffic never goes to a gateway.
        if !tables.egress.is_empty()
            && !link_local.contains(&headers.src)
            && !link_local.contains(&headers.dst)
            && !found.is_ok_and(|path| path.leg.is_some())
        {
            found = egress::path(&self.conntrack, context, packet).unwrap_or(found);
        }
        let path = match found {
            Ok(path) => path,
            Err(DropReason::NoOwner) => return CheckResult::DropWithReply(DropReason::NoOwner, ReplyKind::Unreachable),
            Err(reason) => return CheckResult::Drop(reason),
        };
        recorder.note(|notes| notes.set_path(&path));

        let peer = match (origin, path.exit) {
            (PacketOrigin::Peer(peer), _) | (_, PathExit::Peer(peer)) => Some(peer),
            // A spoke's packets count as read from the TUN or written to it, although a peer is at the far end.
            (PacketOrigin::Tun, PathExit::Tun) => tables.spoke(headers.src).or_else(|| tables.spoke(headers.dst)),
        };
        let tracked = ConntrackPacket { tables, headers, path: &path, peer, segments, now };
        if headers.is_partial() {
            return self.check_fragment(recorder, &tracked, origin, packet);
        }
        self.check_flow(recorder, &tracked, packet)
    }

    /// Asks the flow table about a whole packet or a first fragment.
    #[inline]
    fn check_flow<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
        bytes: &[u8],
    ) -> CheckResult {
        let admission = match packet.headers.transport {
            Transport::Icmp(icmp) if icmp.is_error => self.conntrack.icmp_error(recorder, packet, bytes),
            _ => self.conntrack.packet(&mut self.flow_cache, &mut self.log, recorder, packet),
        };

        match admission {
            FlowAdmission::Pass => CheckResult::Pass(*packet.path),
            // Stray segments are normally dropped in silence, but this client would wait in vain for its response.
            FlowAdmission::Drop(reason @ (DropReason::TcpNoFlow | DropReason::TcpState))
                if is_unchecked_request(packet) =>
            {
                CheckResult::DropWithReply(reason, ReplyKind::Rejected)
            }
            FlowAdmission::Drop(reason) => CheckResult::Drop(reason),
            FlowAdmission::PendingLabels(address) => CheckResult::PendingLabels(address),
            FlowAdmission::Reject(reason) => CheckResult::DropWithReply(reason, ReplyKind::Rejected),
        }
    }

    /// Checks one of several fragments. Only the first has a transport header, so it decides for the whole datagram.
    #[cold]
    fn check_fragment<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
        origin: PacketOrigin,
        bytes: &[u8],
    ) -> CheckResult {
        recorder.note(|notes| notes.reached = PacketStage::Fragment);
        let now_ms = self.now_ms(packet.now);

        let outcome = if packet.headers.is_later_fragment() {
            match self.fragments.later(origin, bytes, packet.headers, now_ms) {
                FragmentVerdict::Pass(path) => CheckResult::Pass(path),
                FragmentVerdict::Pending => CheckResult::PendingFragment,
                FragmentVerdict::Drop(reason) => CheckResult::Drop(reason),
            }
        } else if let Err(reason) = self.fragments.first(origin, bytes, packet.headers, now_ms) {
            CheckResult::Drop(reason)
        } else {
            let outcome = match self.check_flow(recorder, packet, bytes) {
                // Fragmented datagrams do not wait for labels.
                CheckResult::PendingLabels(_) => CheckResult::Drop(DropReason::IdentityUnknown),
                outcome => outcome,
            };
            let allowed_path = if let CheckResult::Pass(path) = &outcome { Some(*path) } else { None };
            self.fragments.decide(origin, packet.headers, allowed_path);
            outcome
        };

        self.count_lost_fragments();
        outcome
    }

    /// Counts the pending fragments that the fragment table has dropped since the last call.
    fn count_lost_fragments(&mut self) {
        for (reason, count) in self.fragments.lost() {
            self.counters.count_drop(reason, count);
        }
    }

    /// Hands out pending fragments whose first fragment has passed since; call after a batch. Fragments that have become
    /// too big for their peer are dropped and counted.
    pub fn take_released(&mut self, tables: &PacketTables, now: Instant, out: &mut Vec<ReleasedFragment>) {
        for freed in self.fragments.freed() {
            let Ok(headers) = Headers::parse(&freed.packet) else { continue };
            let verdict = match check_mtu(tables, &freed.path, &headers, freed.packet.len()) {
                MtuFit::Whole => pass_verdict(&freed.path, None),
                MtuFit::Fragmented(mtu) => pass_verdict(&freed.path, Some(mtu)),
                MtuFit::TooBig(_) => {
                    self.counters.count_drop(DropReason::TooBig, 1);
                    continue;
                }
            };

            let traffic = match freed.origin {
                PacketOrigin::Tun => &mut self.counters.outbound,
                PacketOrigin::Peer(_) => &mut self.counters.inbound,
            };
            traffic.add(1, freed.packet.len());

            // The fragment has already waited, so it is charged but never refused; later packets pay the debt.
            if !tables.rates.is_empty() {
                tables.rates.charge(
                    (headers.src, headers.dst),
                    limited_peers(tables, &headers, freed.origin, &freed.path),
                    PacketCost::of(&headers, 1),
                    now,
                );
            }

            out.push(ReleasedFragment { packet: freed.packet, origin: freed.origin, verdict });
        }
    }

    /// Counts a packet that has passed all stages.
    #[inline]
    fn accept(&mut self, context: &PacketContext<'_>, path: &ResolvedPath, fragment_to: Option<Mtu>) -> Verdict {
        let traffic = match context.origin {
            PacketOrigin::Tun => &mut self.counters.outbound,
            PacketOrigin::Peer(_) => &mut self.counters.inbound,
        };
        traffic.add(context.segments, context.headers.total_len.into());
        pass_verdict(path, fragment_to)
    }

    /// Counts a drop and writes a reply to the sender. The drop is silent if the limiter has run out of tokens, or if no
    /// reply may be sent to this packet.
    #[cold]
    fn drop_with_reply(
        &mut self,
        context: &PacketContext<'_>,
        packet: &[u8],
        reason: DropReason,
        kind: ReplyKind,
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        self.counters.count_drop(reason, context.segments);

        let now_ms = self.now_ms(context.now);
        let limiter = if kind == ReplyKind::NoPort { &mut self.refusal_limiter } else { &mut self.reply_limiter };
        let has_token = limiter.take(now_ms);
        if has_token && reply::write(context.tables, packet, context.headers, kind, reply) {
            self.counters.replies += 1;
            Verdict::DropWithReply(reason)
        } else {
            Verdict::Drop(reason)
        }
    }

    /// Refuses a packet from the TUN that has nowhere to go, and tells its sender with a TCP reset, an SCTP ABORT or
    /// ICMP "port unreachable".
    #[expect(clippy::too_many_arguments, reason = "one call per packet; a struct would be built for each")]
    pub fn refuse(
        &mut self,
        tables: &PacketTables,
        headers: &Headers,
        packet: &[u8],
        segments: u32,
        reason: DropReason,
        now: Instant,
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        let context = PacketContext { tables, origin: PacketOrigin::Tun, headers, segment_len: 0, segments, now };
        self.drop_with_reply(&context, packet, reason, ReplyKind::NoPort, reply)
    }

    /// Counts packets that were dropped before they were decided.
    pub fn count_drop(&mut self, reason: DropReason, packets: u32) {
        self.counters.count_drop(reason, packets);
    }

    /// Counts packets that are denied because their labels did not arrive in time.
    pub fn count_unknown_labels(&mut self, packets: u32) {
        self.counters.count_drop(DropReason::IdentityUnknown, packets);
    }

    /// Takes the local containers that opened flows to peers since the last call. Empty unless the policy uses labels.
    pub fn take_introductions(&mut self) -> Vec<(IpAddr, PeerIndex)> {
        if self.log.introductions.is_empty() { Vec::new() } else { self.log.introductions.take() }
    }

    /// Whether [`Engine::take_offers`] would yield a flow.
    #[inline]
    #[must_use]
    pub fn has_offers(&self) -> bool {
        !self.log.offers.is_empty()
    }

    /// Takes the flows that the kernel's fast path could carry from now on.
    pub fn take_offers(&mut self) -> impl Iterator<Item = FlowTuple> + '_ {
        self.log.offers.drain(..)
    }

    /// Notes a dropped packet as a flow event.
    #[cold]
    pub fn note_drop(&mut self, headers: &Headers, reason: DropReason, now: Instant) {
        let (src_port, dst_port) = headers.ports().unwrap_or_default();
        let tuple = FlowTuple { src: headers.src, dst: headers.dst, protocol: headers.protocol, src_port, dst_port };
        self.log.flow_events.note_drop(&tuple, reason, now);
    }

    /// Takes the new flows and the drops, once they are due.
    #[inline]
    pub fn take_flow_events(&mut self, now: Instant) -> Option<FlowEventBatch> {
        self.log.flow_events.take(now)
    }

    /// The time at which [`Engine::take_flow_events`] will return a batch.
    #[inline]
    #[must_use]
    pub fn flow_events_due_at(&self) -> Option<Instant> {
        self.log.flow_events.due_at()
    }

    /// Moves the events of rules with `log` or `audit` to `out`. Returns how many found no room since the last call.
    pub fn take_rule_events(&mut self, out: &mut Vec<RuleEvent>) -> u64 {
        self.log.take(out)
    }

    /// Ends flows and fragments whose time is over, with a bounded amount of work. Call about every 100 ms; calls within
    /// 20 ms of the last do nothing.
    pub fn expire(&mut self, now: Instant) {
        if now.saturating_duration_since(self.last_sweep) < MIN_SWEEP_INTERVAL {
            return;
        }
        self.last_sweep = now;

        self.conntrack.expire(now);
        if !self.fragments.is_empty() {
            let now_ms = self.now_ms(now);
            self.fragments.expire(now_ms);
            self.count_lost_fragments();
        }
    }

    /// Up to `limit` live flows that `selector` chooses; see [`Conntrack::flows`].
    #[must_use]
    pub fn flows(&self, selector: &ConntrackSelector, limit: usize, now: Instant) -> Vec<FlowSnapshot> {
        self.conntrack.flows(selector, limit, now)
    }

    /// Removes the flows that `selector` chooses; returns how many.
    pub fn kill(&mut self, selector: &ConntrackSelector) -> usize {
        self.conntrack.kill(selector)
    }

    /// This engine's totals.
    #[must_use]
    pub fn counters(&self) -> &EngineCounters {
        &self.counters
    }

    fn now_ms(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.start).as_millis()).unwrap_or(u64::MAX)
    }

    #[cfg(test)]
    pub(crate) fn pending_fragment_bytes(&self) -> usize {
        self.fragments.pending_bytes()
    }

    #[cfg(test)]
    pub(crate) fn fragments_are_empty(&self) -> bool {
        self.fragments.is_empty()
    }
}

/// Decides a packet as an engine over `conntrack` would at `now`, using the same code, but changes no flow, counter or
/// bucket. A fragment is judged as if it were the first of its datagram to arrive.
#[must_use]
pub fn trace_packet(
    conntrack: &Conntrack,
    tables: &PacketTables,
    query: &PacketQuery<'_>,
    packet: &mut [u8],
    now: Instant,
) -> (Verdict, TraceNotes) {
    let PacketQuery { origin, headers, segment_len, segments } = *query;
    let shadow = Arc::new(conntrack.scratch_copy(headers, packet, now));
    let mut engine = Engine::for_worker(&shadow, now);

    let context = PacketContext { tables, origin, headers, segment_len, segments, now };
    let mut recorder = TraceRecorder::default();
    let verdict = engine.decide(&mut recorder, &context, packet, &mut ReplyBuffer::new());
    (verdict, recorder.0)
}

/// Whether the early checks refused a packet only because it runs between the mesh's proxy and a ticket, which is an
/// address from a reserved block. The translator lets no other container send to a ticket.
#[cold]
fn is_ticket_traffic(context: &PacketContext<'_>, reason: DropReason) -> bool {
    let PacketContext { tables, origin, headers, .. } = *context;
    let is_from_ticket = is_ticket(headers.src);
    let ticket = if is_from_ticket { headers.src } else { headers.dst };
    let proxy = if is_from_ticket { headers.dst } else { headers.src };

    reason == DropReason::Martian
        && origin == PacketOrigin::Tun
        && headers.tcp().is_some()
        && is_ticket(ticket)
        && tables.owner(ticket) == Some(OwnerLocation::Local)
        && tables.proxies.contains(&proxy)
        && tables.is_own_container(proxy)
}

/// Whether a segment that fits no tracked connection seems to be a request on a connection that is older than an L7 rule.
///
/// The client is usually this host, whose packets to its containers come here only because of such a rule.
#[cold]
fn is_unchecked_request(packet: &ConntrackPacket<'_>) -> bool {
    let ConntrackPacket { tables, headers, .. } = *packet;
    let Some((src_port, dst_port)) = headers.ports() else { return false };
    if !tables.policy.has_request_rules() || headers.payload_len() == 0 || !tables.is_own_container(headers.dst) {
        return false;
    }

    let tuple = FlowTuple { src: headers.src, dst: headers.dst, protocol: headers.protocol, src_port, dst_port };
    tables.local.host.contains(&tuple.src)
        || (tables.inspection(&tuple) == RequestInspection::Enforced && tables.decide_again(&tuple).allows())
}

/// The peers whose rate limits apply to a packet: the one it comes from, then the one it goes to. Spokes count as peers.
#[inline]
fn limited_peers(
    tables: &PacketTables,
    headers: &Headers,
    origin: PacketOrigin,
    path: &ResolvedPath,
) -> (Option<PeerIndex>, Option<PeerIndex>) {
    let from = if let PacketOrigin::Peer(peer) = origin { Some(peer) } else { tables.spoke(headers.src) };
    let to = if let PathExit::Peer(peer) = path.exit { Some(peer) } else { tables.spoke(headers.dst) };
    (from, to)
}

/// Checks a packet against the rate limits, and charges them unless it is only traced. Returns the time to defer it.
fn check_rates<R: DecisionRecorder>(
    recorder: &mut R,
    context: &PacketContext<'_>,
    path: &ResolvedPath,
) -> Result<Duration, DropReason> {
    recorder.note(|notes| notes.reached = PacketStage::Rate);
    let PacketContext { tables, origin, headers, segments, now, .. } = *context;

    let cost = PacketCost::of(headers, segments);
    let peers = limited_peers(tables, headers, origin, path);
    match tables.rates.check((headers.src, headers.dst), peers, cost, R::IS_REAL, now) {
        Ok(delay) => Ok(delay),
        Err((reason, limit_index)) => {
            recorder.note(|notes| notes.limit = Some(limit_index));
            Err(reason)
        }
    }
}

/// Describes the MTU check for a trace; `None` if the packet does not go to a peer.
fn size_note(context: &PacketContext<'_>, path: &ResolvedPath) -> Option<SizeNote> {
    let PathExit::Peer(peer) = path.exit else { return None };
    let peer = context.tables.peer(peer)?;
    Some(SizeNote { size: context.segment_len, mtu: inner_mtu(peer.inner_mtu, context.headers.src) })
}

/// The verdict on a packet that has passed all stages.
#[inline]
fn pass_verdict(path: &ResolvedPath, fragment_to: Option<Mtu>) -> Verdict {
    match (path.exit, fragment_to) {
        (PathExit::Peer(peer), None) => Verdict::Forward(peer),
        (PathExit::Peer(peer), Some(mtu)) => Verdict::ForwardFragmented(peer, mtu),
        (PathExit::Tun, _) => Verdict::Deliver,
    }
}

/// The result of checking a packet against its peer's MTU.
enum MtuFit {
    Whole,
    /// The packet exceeds this MTU, and may be fragmented.
    Fragmented(Mtu),
    /// The packet exceeds this MTU, and must not be fragmented.
    TooBig(u16),
}

#[inline]
fn check_mtu(tables: &PacketTables, path: &ResolvedPath, headers: &Headers, segment_len: usize) -> MtuFit {
    let PathExit::Peer(peer) = path.exit else { return MtuFit::Whole };
    let Some(peer) = tables.peer(peer) else { return MtuFit::Whole };

    let mtu = inner_mtu(peer.inner_mtu, headers.src);
    if segment_len <= usize::from(mtu.get()) {
        MtuFit::Whole
    } else if headers.dont_fragment {
        MtuFit::TooBig(mtu.get())
    } else {
        MtuFit::Fragmented(mtu)
    }
}

/// The largest packet that may be sent to a peer. IPv6 needs 1,280 bytes on any path; if that exceeds the path's MTU,
/// the outer packet is fragmented.
#[inline]
fn inner_mtu(mtu: Mtu, family: IpAddr) -> Mtu {
    if family.is_ipv4() { mtu } else { mtu.max(Mtu::IPV6_MIN) }
}

/// Lowers the MSS of SYN and SYN-ACK to what fits the far end, in both directions.
#[inline]
fn clamp_mss(context: &PacketContext<'_>, path: &ResolvedPath, packet: &mut [u8]) {
    let Transport::Tcp(tcp) = &context.headers.transport else { return };
    if !tcp.flags.syn() {
        return;
    }

    let peer = match (context.origin, path.exit) {
        (PacketOrigin::Peer(peer), _) | (_, PathExit::Peer(peer)) => peer,
        (PacketOrigin::Tun, PathExit::Tun) => return,
    };
    if let Some(peer) = context.tables.peer(peer) {
        mss::clamp(packet, context.headers, mss::largest(peer.tcp_mtu, context.headers));
    }
}

#[cfg(test)]
mod labels;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod trace_tests;
