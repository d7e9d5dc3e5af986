//! The packet path of one worker: every packet enters here and leaves with a verdict.

mod egress;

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

/// The shortest time between two sweeps.
const EXPIRE_PAUSE: Duration = Duration::from_millis(20);

/// Bounds of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineLimits {
    /// Flows tracked at once. 256 bytes of memory each, touched only as flows come.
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
    cache: FlowCache,
    paths: PathCache,
    log: RuleLog,
    fragments: FragmentTable,
    limiter: ReplyLimiter,
    /// A separate limiter for service refusals, which outsiders can trigger. They must not starve path MTU errors.
    refusal_limiter: ReplyLimiter,
    counters: EngineCounters,
    start: Instant,
    expired: Instant,
    delay: Duration,
}

/// The result of the checks, before it becomes a verdict.
enum CheckResult {
    Go(ResolvedPath),
    Pending,
    PendingLabels(IpAddr),
    Drop(DropReason),
    Answer(DropReason, ReplyKind),
}

/// A packet to be decided, with its context.
#[derive(Clone, Copy, Debug)]
pub struct PacketQuery<'a> {
    /// Where it comes from.
    pub origin: PacketOrigin,
    /// Its headers.
    pub headers: &'a Headers,
    /// The largest IP packet after segmentation; 0 for a packet from a peer.
    pub segment_len: usize,
    /// The number of packets after segmentation.
    pub segments: u32,
}

/// One packet with its context.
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
            cache: FlowCache::new(),
            paths: PathCache::new(),
            log: RuleLog::new(),
            fragments: FragmentTable::default(),
            limiter: ReplyLimiter::new(),
            refusal_limiter: ReplyLimiter::new(),
            counters: EngineCounters::default(),
            start,
            expired: start,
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
        let input = PacketContext { tables, origin: PacketOrigin::Tun, headers, segment_len, segments, now };
        self.run(&mut NoopRecorder, &input, packet, reply)
    }

    /// Decides a packet decapsulated from the peer that was authenticated, or whose outer source was checked.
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
        let input = PacketContext { tables, origin: PacketOrigin::Peer(from), headers, segment_len: 0, segments, now };
        self.run(&mut NoopRecorder, &input, packet, reply)
    }

    /// As [`Engine::outbound`] or [`Engine::inbound`], by where the packet came from, and tells how it was decided.
    pub fn explained(
        &mut self,
        tables: &PacketTables,
        query: &PacketQuery<'_>,
        packet: &mut [u8],
        now: Instant,
        reply: &mut ReplyBuffer,
    ) -> (Verdict, TraceNotes) {
        let PacketQuery { origin, headers, segment_len, segments } = *query;
        let input = PacketContext { tables, origin, headers, segment_len, segments, now };
        let mut notes = TraceNotes::default();
        let verdict = self.run(&mut notes, &input, packet, reply);
        (verdict, notes)
    }

    /// How long a rate limit defers the packet that was decided last.
    #[inline]
    #[must_use]
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Counts packets that had to be deferred and found the queue full.
    pub fn count_no_room(&mut self, segments: u32) {
        self.counters.count_drop(DropReason::RateLimit, segments);
    }

    /// Counts a packet that could not be parsed.
    pub fn malformed(&mut self, _error: &ParseError) -> Verdict {
        self.counters.count_drop(DropReason::Malformed, 1);
        Verdict::Drop(DropReason::Malformed)
    }

    #[inline]
    fn run<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        input: &PacketContext<'_>,
        packet: &mut [u8],
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        let headers = input.headers;
        self.delay = Duration::ZERO;
        match self.decide(recorder, input, packet) {
            CheckResult::Go(path) => {
                recorder.note(|notes| {
                    notes.set_path(&path);
                    notes.reached = PacketStage::Size;
                    notes.size = size_note(input, &path);
                });
                clamp(input, &path, packet);
                let mtu = match fit(input.tables, &path, headers, input.segment_len) {
                    MtuFit::Whole => None,
                    MtuFit::Fragmented(mtu) => Some(mtu),
                    MtuFit::TooBig(mtu) => {
                        return self.answer(input, packet, DropReason::TooBig, ReplyKind::TooBig(mtu), reply);
                    }
                };
                if !input.tables.rates.is_empty() {
                    match limit(recorder, input, &path) {
                        Ok(delay) => self.delay = delay,
                        Err(reason) => {
                            self.counters.count_drop(reason, input.segments);
                            return Verdict::Drop(reason);
                        }
                    }
                }
                self.accept(input, &path, mtu)
            }
            CheckResult::Pending => Verdict::PendingFragment,
            CheckResult::PendingLabels(address) => Verdict::PendingLabels(address),
            CheckResult::Drop(reason) => {
                self.counters.count_drop(reason, input.segments);
                Verdict::Drop(reason)
            }
            CheckResult::Answer(reason, answer) => self.answer(input, packet, reason, answer, reply),
        }
    }

    /// Every check up to the MTU.
    #[inline]
    fn decide<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        input: &PacketContext<'_>,
        packet: &[u8],
    ) -> CheckResult {
        let PacketContext { tables, origin, headers, segments, now, .. } = *input;
        // Each host has a metadata service of its own, so such packets never cross between hosts.
        let link_local = if origin == PacketOrigin::Tun { &tables.link_local[..] } else { &[] };
        if let Err(reason) = early::check(headers, link_local)
            && !is_with_ticket(input, reason)
        {
            return CheckResult::Drop(reason);
        }
        recorder.note(|notes| {
            notes.reached = PacketStage::Path;
            notes.source = Some(tables.owner(headers.src));
            notes.target = Some(tables.owner(headers.dst));
            notes.spoke = tables.spoke(headers.src).or_else(|| tables.spoke(headers.dst));
        });
        let mut found = self.paths.find(tables, origin, headers.src, headers.dst);
        if !tables.egress.is_empty() && !link_local.contains(&headers.src) && !link_local.contains(&headers.dst) {
            found = egress::path(&self.conntrack, input, packet).unwrap_or(found);
        }
        let path = match found {
            Ok(path) => path,
            Err(DropReason::NoOwner) => return CheckResult::Answer(DropReason::NoOwner, ReplyKind::Unreachable),
            Err(reason) => return CheckResult::Drop(reason),
        };
        recorder.note(|notes| notes.set_path(&path));
        let peer = match (origin, path.exit) {
            (PacketOrigin::Peer(peer), _) | (_, PathExit::Peer(peer)) => Some(peer),
            (PacketOrigin::Tun, PathExit::Tun) => tables.spoke(headers.src).or_else(|| tables.spoke(headers.dst)),
        };
        let packet_of_flow = ConntrackPacket { tables, headers, path: &path, peer, segments, now };
        if headers.is_partial() {
            return self.fragment(recorder, &packet_of_flow, origin, packet);
        }
        self.admit(recorder, &packet_of_flow, packet)
    }

    #[inline]
    fn admit<R: DecisionRecorder>(
        &mut self,
        recorder: &mut R,
        packet: &ConntrackPacket<'_>,
        bytes: &[u8],
    ) -> CheckResult {
        let admission = match packet.headers.transport {
            Transport::Icmp(icmp) if icmp.is_error => self.conntrack.icmp_error(recorder, packet, bytes),
            _ => self.conntrack.packet(&mut self.cache, &mut self.log, recorder, packet),
        };
        match admission {
            FlowAdmission::Pass => CheckResult::Go(*packet.path),
            FlowAdmission::Drop(reason @ (DropReason::TcpNoFlow | DropReason::TcpState))
                if is_unchecked_request(packet) =>
            {
                CheckResult::Answer(reason, ReplyKind::Rejected)
            }
            FlowAdmission::Drop(reason) => CheckResult::Drop(reason),
            FlowAdmission::PendingLabels(address) => CheckResult::PendingLabels(address),
            FlowAdmission::Reject(reason) => CheckResult::Answer(reason, ReplyKind::Rejected),
        }
    }

    #[cold]
    fn fragment<R: DecisionRecorder>(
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
                FragmentVerdict::Pass(path) => CheckResult::Go(path),
                FragmentVerdict::Pending => CheckResult::Pending,
                FragmentVerdict::Drop(reason) => CheckResult::Drop(reason),
            }
        } else {
            match self.fragments.first(origin, bytes, packet.headers, now_ms) {
                Ok(()) => {
                    let outcome = match self.admit(recorder, packet, bytes) {
                        // Fragmented datagrams do not wait for labels.
                        CheckResult::PendingLabels(_) => CheckResult::Drop(DropReason::IdentityUnknown),
                        outcome => outcome,
                    };
                    let passed = if let CheckResult::Go(path) = &outcome { Some(*path) } else { None };
                    self.fragments.decide(origin, packet.headers, passed);
                    outcome
                }
                Err(reason) => CheckResult::Drop(reason),
            }
        };
        self.count_lost_fragments();
        outcome
    }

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
            let verdict = match fit(tables, &freed.path, &headers, freed.packet.len()) {
                MtuFit::Whole => verdict(&freed.path, None),
                MtuFit::Fragmented(mtu) => verdict(&freed.path, Some(mtu)),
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
                    peers(tables, &headers, freed.origin, &freed.path),
                    PacketCost::of(&headers, 1),
                    now,
                );
            }
            out.push(ReleasedFragment { packet: freed.packet, origin: freed.origin, verdict });
        }
    }

    #[inline]
    fn accept(&mut self, input: &PacketContext<'_>, path: &ResolvedPath, mtu: Option<Mtu>) -> Verdict {
        let traffic = match input.origin {
            PacketOrigin::Tun => &mut self.counters.outbound,
            PacketOrigin::Peer(_) => &mut self.counters.inbound,
        };
        traffic.add(input.segments, input.headers.total_len.into());
        verdict(path, mtu)
    }

    #[cold]
    fn answer(
        &mut self,
        input: &PacketContext<'_>,
        packet: &[u8],
        reason: DropReason,
        answer: ReplyKind,
        reply: &mut ReplyBuffer,
    ) -> Verdict {
        self.counters.count_drop(reason, input.segments);
        let now_ms = self.now_ms(input.now);
        let limiter = if matches!(answer, ReplyKind::NoPort) { &mut self.refusal_limiter } else { &mut self.limiter };
        let allowed = limiter.take(now_ms);
        if allowed && reply::write(input.tables, packet, input.headers, answer, reply) {
            self.counters.replies += 1;
            Verdict::DropWithReply(reason)
        } else {
            Verdict::Drop(reason)
        }
    }

    /// Refuses a packet from the TUN that has nowhere to go, and tells its sender: a TCP reset, else ICMP "port unreachable".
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
        let input = PacketContext { tables, origin: PacketOrigin::Tun, headers, segment_len: 0, segments, now };
        self.answer(&input, packet, reason, ReplyKind::NoPort, reply)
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

    /// Whether [`Engine::take_offers`] has something.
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
    pub fn take_sightings(&mut self, now: Instant) -> Option<FlowEventBatch> {
        self.log.flow_events.take(now)
    }

    /// When [`Engine::take_sightings`] will have something.
    #[inline]
    #[must_use]
    pub fn sightings_due_at(&self) -> Option<Instant> {
        self.log.flow_events.due_at()
    }

    /// Moves what rules with `log` or `audit` decided to `out`; returns how many events had no room since the last call.
    pub fn take_rule_events(&mut self, out: &mut Vec<RuleEvent>) -> u64 {
        self.log.take(out)
    }

    /// Ends flows and fragments whose time is over, with a bounded amount of work. Call about every 100 ms; calls within
    /// 20 ms of the last do nothing.
    pub fn expire(&mut self, now: Instant) {
        if now.saturating_duration_since(self.expired) < EXPIRE_PAUSE {
            return;
        }
        self.expired = now;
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
    let shadow = Arc::new(conntrack.shadow(headers, packet, now));
    let mut engine = Engine::for_worker(&shadow, now);
    let input = PacketContext { tables, origin, headers, segment_len, segments, now };
    let mut recorder = TraceRecorder::default();
    let verdict = engine.run(&mut recorder, &input, packet, &mut ReplyBuffer::new());
    (verdict, recorder.0)
}

/// Whether a packet has a reserved address only because it runs between the mesh's proxy and a ticket. The translator lets no other
/// container send to one.
#[cold]
fn is_with_ticket(input: &PacketContext<'_>, reason: DropReason) -> bool {
    let PacketContext { tables, origin, headers, .. } = *input;
    let (ticket, other) = if is_ticket(headers.src) { (headers.src, headers.dst) } else { (headers.dst, headers.src) };
    (reason, origin) == (DropReason::Martian, PacketOrigin::Tun)
        && headers.tcp().is_some()
        && is_ticket(ticket)
        && tables.owner(ticket) == Some(OwnerLocation::Local)
        && tables.proxies.contains(&other)
        && tables.is_own_container(other)
}

/// Whether a segment outside any tracked connection seems to be a request on one that is older than a rule about requests. Its
/// client gets a reset, or it would wait in vain. It is usually this host, whose packets only such a rule leads here.
#[cold]
fn is_unchecked_request(packet: &ConntrackPacket<'_>) -> bool {
    let ConntrackPacket { tables, headers, .. } = *packet;
    let Some((src_port, dst_port)) = headers.ports() else { return false };
    if !tables.policy.has_request_rules() || headers.payload_len() == 0 || !tables.is_own_container(headers.dst) {
        return false;
    }

    let tuple = FlowTuple { src: headers.src, dst: headers.dst, protocol: headers.protocol, src_port, dst_port };
    tables.local.host.contains(&tuple.src)
        || tables.inspection(&tuple) == RequestInspection::Enforced && tables.decide_again(&tuple).allows()
}

/// The peers a packet comes from and goes to.
#[inline]
fn peers(
    tables: &PacketTables,
    headers: &Headers,
    origin: PacketOrigin,
    path: &ResolvedPath,
) -> (Option<PeerIndex>, Option<PeerIndex>) {
    let from = if let PacketOrigin::Peer(peer) = origin { Some(peer) } else { tables.spoke(headers.src) };
    let to = if let PathExit::Peer(peer) = path.exit { Some(peer) } else { tables.spoke(headers.dst) };
    (from, to)
}

fn limit<R: DecisionRecorder>(
    recorder: &mut R,
    input: &PacketContext<'_>,
    path: &ResolvedPath,
) -> Result<Duration, DropReason> {
    recorder.note(|notes| notes.reached = PacketStage::Rate);
    let PacketContext { tables, origin, headers, segments, now, .. } = *input;
    let load = PacketCost::of(headers, segments);
    let checked =
        tables.rates.check((headers.src, headers.dst), peers(tables, headers, origin, path), load, R::IS_REAL, now);
    checked.map_err(|(reason, index)| {
        recorder.note(|notes| notes.limit = Some(index));
        reason
    })
}

fn size_note(input: &PacketContext<'_>, path: &ResolvedPath) -> Option<SizeNote> {
    let PathExit::Peer(peer) = path.exit else { return None };
    let peer = input.tables.peer(peer)?;
    Some(SizeNote { size: input.segment_len, mtu: inner_mtu(peer.inner_mtu, input.headers.src) })
}

#[inline]
fn verdict(path: &ResolvedPath, mtu: Option<Mtu>) -> Verdict {
    match (path.exit, mtu) {
        (PathExit::Peer(peer), None) => Verdict::Forward(peer),
        (PathExit::Peer(peer), Some(mtu)) => Verdict::ForwardFragmented(peer, mtu),
        (PathExit::Tun, _) => Verdict::Deliver,
    }
}

/// Whether a packet fits its peer.
enum MtuFit {
    Whole,
    Fragmented(Mtu),
    TooBig(u16),
}

#[inline]
fn fit(tables: &PacketTables, path: &ResolvedPath, headers: &Headers, segment_len: usize) -> MtuFit {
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
fn clamp(input: &PacketContext<'_>, path: &ResolvedPath, packet: &mut [u8]) {
    let Transport::Tcp(tcp) = &input.headers.transport else { return };
    if !tcp.flags.syn() {
        return;
    }
    let peer = match (input.origin, path.exit) {
        (PacketOrigin::Peer(peer), _) | (_, PathExit::Peer(peer)) => peer,
        (PacketOrigin::Tun, PathExit::Tun) => return,
    };
    if let Some(peer) = input.tables.peer(peer) {
        mss::clamp(packet, input.headers, mss::largest(peer.tcp_mtu, input.headers));
    }
}

#[cfg(test)]
mod labels;

#[cfg(test)]
mod tests;

#[cfg(test)]
mod trace_tests;
