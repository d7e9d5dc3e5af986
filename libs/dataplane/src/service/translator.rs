//! Translates packets to virtual addresses, and their replies: the NAT behind services.
//!
//! *Forward* is from the client to a backend, and *backward* the reverse. A *mask* is the source that the backend sees instead of the
//! client's (SNAT). A *ticket* is an address that stands for the mesh proxy's right to act for one client.

mod detour;
mod judged;
mod mesh;
mod persist;

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use overlay_wire::crc32c;
use overlay_wire::icmp::{QuotedPacket, tcp_reset};
use overlay_wire::mesh::is_ticket;
use overlay_wire::packet::{Headers, SctpHeader, Transport, protocol};
use overlay_wire::rewrite::{self, AddressRewrite, ChecksumState};
use overlay_wire::service::OverLimitAction;
use parking_lot::Mutex;

use super::NatContext;
use super::echoes::EchoTable;
use super::flows::{NatFlow, NatKey, NatPhase, NatTable, is_connection};
use super::fragmented::FragmentTranslations;
use super::opening::{self, FlowTime};
use super::progress::{FlowSide, note_backend, note_client, passes};
use super::recent::RecentFlows;
use super::table::{Frontend, FrontendClients, ServiceTable, UnlistedAction};
use super::tickets::MeshLeg;
use crate::reason::DropReason;
use crate::tables::OwnerLocation;

/// A SYN repeated after this long went unanswered (the first retransmission comes after a second, RFC 6298). One that
/// comes sooner is a duplicate.
const RESEND_MS: u64 = 200;
/// The longest SYN that is kept to be sent again.
const MAX_SYN: usize = 120;
/// The same for an INIT, which lists its sender's addresses and extensions.
const MAX_INIT: usize = 256;

/// The result of translating a packet from the TUN.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardOutcome {
    /// It is not to a virtual address; nothing was changed.
    Direct,
    /// It was translated and must be parsed again.
    Translated,
    /// It cannot be delivered, and the sender gets an error.
    Refused(DropReason),
    /// It is dropped silently.
    Dropped(DropReason),
    /// It is a first fragment, and was copied to wait for [`NatTranslator::take_first_fragment`].
    Pending,
}

/// The result of translating a packet for the TUN.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackwardOutcome {
    /// It does not belong to a virtual address; nothing was changed.
    Direct,
    /// It comes from the virtual address now.
    Translated,
    /// It is dropped: the service is over its byte limit, the backend has left it, or the client may no longer use it.
    Dropped(DropReason),
    /// The packet says that the backend refuses the flow, which has moved to another backend. Drop it, and handle the
    /// enclosed SYN or INIT to the virtual address as if the client had sent it again.
    Retry(Box<[u8]>),
    /// The packet says that an instance admits the client, whose flow has moved to the mesh's proxy. Drop it, and handle the enclosed
    /// packets as if the client had sent them.
    Turned {
        /// The reset for the instance.
        reset: Box<[u8]>,
        /// The client's SYN, if it was kept.
        syn: Option<Box<[u8]>>,
    },
    /// It cannot be delivered, and the sender gets an error.
    Refused(DropReason),
    /// It is a first fragment, and was copied to wait for [`NatTranslator::take_first_fragment`].
    Pending,
}

/// The flows through virtual addresses, shared by all workers.
#[derive(Debug)]
pub struct NatTranslator {
    pub(super) flows: NatTable,
    fragmented: Mutex<FragmentTranslations>,
    /// How many flows that go to no virtual address were given another source, since the start.
    detours: AtomicU64,
    echoes: Mutex<EchoTable>,
    recent: Option<RecentFlows>,
    start: Instant,
}

impl NatTranslator {
    /// A table of at most `capacity` flows. `seed` keys its hashes.
    #[must_use]
    pub fn new(capacity: usize, seed: [u8; 16], start: Instant) -> Self {
        let flows = NatTable::new(capacity, seed);
        Self {
            flows,
            fragmented: Mutex::default(),
            detours: AtomicU64::new(0),
            echoes: Mutex::default(),
            recent: None,
            start,
        }
    }

    /// Makes it write each open connection to this table, where the next run finds those that were not saved.
    #[must_use]
    pub fn with_recent(self, recent: Option<RecentFlows>) -> Self {
        Self { recent, ..self }
    }

    /// Begins the rotation of SNAT ports at a place that `random` picks. After a restart, servers may still have the last run's in TIME-WAIT.
    #[must_use]
    pub fn with_random_rotation(self, random: u16) -> Self {
        self.flows.begin_rotation_at(random % crate::policy::pod_policy::TRANSLATOR_PORTS.len() as u16);
        self
    }

    fn note_recent(&self, flow: &mut NatFlow, now_ms: u64) {
        if is_connection(flow.protocol) && flow.phase == NatPhase::Open {
            flow.recent = self.recent.as_ref().and_then(|recent| recent.insert(&flow.to_saved(now_ms)));
        }
    }

    /// The number of flows.
    #[must_use]
    pub fn len(&self) -> usize {
        self.flows.len()
    }

    /// Whether there are no flows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The clock of [`BackendState`](super::BackendState), in milliseconds.
    #[must_use]
    pub fn now_ms(&self, now: Instant) -> u64 {
        u64::try_from(now.saturating_duration_since(self.start).as_millis()).unwrap_or(u64::MAX)
    }

    fn flow_time(&self, at: Instant) -> (u64, FlowTime) {
        let ms = self.now_ms(at);
        (ms, FlowTime { at, ms })
    }

    /// Ends flows whose time is over, with a bounded amount of work. Call about every 100 ms.
    pub fn expire(&self, now: Instant) {
        let now_ms = self.now_ms(now);
        self.flows.expire(now_ms);
        self.fragmented.lock().expire(now_ms);
    }

    /// Translates a packet from the TUN to a backend. `checksum_state` says what its transport checksum field holds.
    pub fn forward(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> ForwardOutcome {
        if !context.services.is_virtual(headers.dst) {
            return ForwardOutcome::Direct;
        }
        if context.tables.owner(headers.src) != Some(OwnerLocation::Local) && !context.is_outside_client(headers.src) {
            return ForwardOutcome::Dropped(DropReason::SpoofedSource);
        }
        if context.services.mesh().is_some() && is_ticket(headers.dst) {
            return self.to_ticket(context, headers, packet, checksum_state, now);
        }
        self.translate(context, headers, packet, checksum_state, now)
    }

    fn translate(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> ForwardOutcome {
        let (now_ms, now) = self.flow_time(now);
        if headers.is_later_fragment() {
            return match self.rewrite_later_fragment(headers, packet, now_ms) {
                true => ForwardOutcome::Translated,
                false => ForwardOutcome::Dropped(DropReason::FragmentRefused),
            };
        }
        if matches!(headers.transport, Transport::Icmp(icmp) if icmp.is_error) {
            return self.forward_error(headers, packet, now_ms);
        }
        let Some((src_port, dst_port)) = headers.ports() else { return ForwardOutcome::Refused(DropReason::NoService) };
        let (src, dst) = (SocketAddr::new(headers.src, src_port), SocketAddr::new(headers.dst, dst_port));
        let key = NatKey { protocol: headers.protocol, src, dst };
        let ends = match self.rewrite_for(context, headers, &key, packet, now) {
            Ok(ends) => ends,
            Err(outcome) => return outcome,
        };
        self.apply_rewrite(headers, packet, &ends, checksum_state, now_ms)
    }

    /// Whether a packet to an external address is for a service. A connection that began before the service had the address is not.
    fn is_for_service(&self, context: NatContext<'_>, headers: &Headers, packet: &[u8], now_ms: u64) -> bool {
        if context.tables.owners.lookup(headers.src) != Some(&OwnerLocation::Local) {
            return false;
        }
        if headers.is_later_fragment() {
            return self.fragmented.lock().ends_of(headers, now_ms).is_some();
        }
        let has_flow = |key: NatKey| {
            let mut shard = self.flows.shard(key.src);
            shard.find(&key, now_ms).is_some_and(|(_, flow)| !flow.is_detour() && flow.client == key.src)
        };
        if matches!(headers.transport, Transport::Icmp(icmp) if icmp.is_error) {
            let quoted =
                QuotedPacket::parse(packet, headers).and_then(|quote| Some((quote.protocol, quoted_ends(&quote)?)));
            return quoted.is_some_and(|(protocol, (src, dst))| has_flow(NatKey { protocol, src: dst, dst: src }));
        }
        let Some((src_port, dst_port)) = headers.ports() else { return false };
        let (src, dst) = (SocketAddr::new(headers.src, src_port), SocketAddr::new(headers.dst, dst_port));
        may_open_flow(headers)
            && (context.services.find(dst, headers.protocol).is_some() || context.services.awaits(headers.dst))
            || has_flow(NatKey { protocol: headers.protocol, src, dst })
    }

    /// Checks a packet that is not for a virtual address. It may be for a service's external address, and is then translated.
    ///
    /// Otherwise it may need another source: a free port, or the address that its container has in the destination's network.
    pub fn direct(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> ForwardOutcome {
        if self.flows.tickets.has_servers()
            && let Some(outcome) = self.inward_reply(headers, packet, checksum_state, now)
        {
            return outcome;
        }
        if context.services.is_external(headers.dst) && self.is_for_service(context, headers, packet, self.now_ms(now))
        {
            return self.translate(context, headers, packet, checksum_state, now);
        }
        self.detour(context, headers, packet, checksum_state, now)
    }

    /// The translation for a packet to a virtual address, from its existing flow or a new one.
    fn rewrite_for(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        key: &NatKey,
        packet: &[u8],
        now: FlowTime,
    ) -> Result<AddressRewrite, ForwardOutcome> {
        let (is_first, now_ms) = (may_open_flow(headers), now.ms);
        let mut shard = self.flows.shard(key.src);
        if let Some((at, flow)) = shard.find(key, now_ms) {
            if flow.filter_revision != context.tables.revision
                && let Some(reason) = opening::recheck(context, flow)
            {
                if !reason.is_denial() {
                    return Err(ForwardOutcome::Dropped(reason));
                }
                shard.remove(at);
                return Err(ForwardOutcome::Refused(reason));
            }
            let has_backend = keeps_backend(context.services, flow, now_ms);
            // SCTP clients often have a fixed port. One that starts again must not stay with a backend that has left.
            let has_backend = has_backend
                && !(is_first && flow.protocol == protocol::SCTP && !backend_takes_new_flows(context.services, flow));
            let is_connection = is_connection(flow.protocol);
            let is_unsent = std::mem::take(&mut flow.is_unsent);
            let is_duplicate = flow.phase == NatPhase::Opening && (is_unsent || flow.idle_ms(now_ms) < RESEND_MS);
            if has_backend && !(is_connection && is_first && flow.phase != NatPhase::Open && !is_duplicate) {
                if flow.revision != context.services.revision {
                    flow.revision = context.services.revision;
                    count_restored_flow(context.services, flow);
                }
                if !passes(flow, headers, FlowSide::Client, now_ms) {
                    return Err(ForwardOutcome::Dropped(DropReason::RateLimit));
                }
                note_client(flow, headers);
                flow.touch(now_ms);
                return Ok(forward_rewrite(flow));
            }
            if is_connection && !is_first {
                shard.remove(at);
                return Err(ForwardOutcome::Refused(DropReason::BackendGone));
            }
            if is_connection && flow.phase == NatPhase::Opening && has_backend {
                // The client retransmits and the backend has not answered: move to another backend, or stay with this
                // one.
                drop(opening::retry(&self.flows, shard, context, at, now));
                let mut shard = self.flows.shard(key.src);
                if let Some((_, flow)) = shard.find(key, now_ms) {
                    flow.touch(now_ms);
                    return Ok(forward_rewrite(flow));
                }
            } else {
                shard.remove(at);
                drop(shard);
            }
        } else {
            drop(shard);
            if !is_first {
                let is_tcp = headers.protocol == protocol::TCP;
                return Err(ForwardOutcome::Refused(if is_tcp {
                    DropReason::TcpNoFlow
                } else {
                    DropReason::SctpNoFlow
                }));
            }
        }
        if is_ticket(key.dst.ip()) {
            return self.open_for_client(context, key, now).map_err(ForwardOutcome::Refused);
        }
        let is_table_complete = || context.services.has_heard_members || context.services.has_address(key.dst.ip());
        let refuse = |reason| {
            if is_table_complete() { ForwardOutcome::Refused(reason) } else { ForwardOutcome::Dropped(reason) }
        };
        let frontend = context.services.find_for(key.src.ip(), key.dst, key.protocol);
        let frontend = frontend.ok_or_else(|| refuse(DropReason::NoService))?;
        if !frontend.clients.are_outside() && context.is_outside_client(key.src.ip()) {
            return Err(ForwardOutcome::Dropped(DropReason::SpoofedSource));
        }
        if !frontend.admits(key.src.ip()) {
            return Err(ForwardOutcome::Dropped(DropReason::SourceRange));
        }
        if frontend.clients == FrontendClients::InsideAtProxy
            && let Some(refusal) = context.refusal_at_proxy(key.protocol, key.src, key.dst)
        {
            // The filter refuses it untranslated, and counts that. One that waits there for labels might leave as it is.
            return Err(if refusal.missing().is_some() {
                ForwardOutcome::Dropped(DropReason::IdentityUnknown)
            } else {
                ForwardOutcome::Direct
            });
        }
        if let Some(opened) = self.open_to_proxy(context, frontend, key, now) {
            return opened;
        }
        let opened = opening::open(&self.flows, context, frontend, key, now);
        let mut flow = opened.map_err(|reason| match (reason, frontend.limits.over) {
            (DropReason::ServiceLimit, OverLimitAction::Drop) | (DropReason::IdentityUnknown, _) => {
                ForwardOutcome::Dropped(reason)
            }
            // The client repeats its packet, and a load balancer may then choose a node that has an endpoint.
            (DropReason::NoBackend, _) if frontend.clients == FrontendClients::Outside => {
                ForwardOutcome::Dropped(reason)
            }
            (DropReason::NoBackend, _) if frontend.awaits_backend => ForwardOutcome::Dropped(reason),
            _ => refuse(reason),
        })?;
        // A SYN with data is not kept: its data may have been delivered.
        let whole = packet.get(..usize::from(headers.total_len)).unwrap_or_default();
        let is_bare = match headers.transport {
            Transport::Sctp(_) => !headers.is_partial() && whole.len() <= MAX_INIT,
            _ => headers.payload_len() == 0 && whole.len() <= MAX_SYN,
        };
        if is_first && is_bare {
            flow.syn = Some(whole.into());
        }
        let inserted = opening::insert(&self.flows, context, frontend, flow, now);
        inserted.map_err(|reason| match reason {
            DropReason::ServiceFlowsFull => ForwardOutcome::Dropped(reason),
            _ => ForwardOutcome::Refused(reason),
        })?;
        let mut shard = self.flows.shard(key.src);
        shard
            .find(key, now_ms)
            .map(|(_, flow)| forward_rewrite(flow))
            .ok_or(ForwardOutcome::Dropped(DropReason::ServiceFlowsFull))
    }

    /// Records that the first packet of a connection was translated and then dropped on this host. The backend never
    /// saw it, so a retransmission does not count as its failure. `headers` are those of the translated packet. A
    /// connection that the filter denies is forgotten; after a transient drop, an earlier packet may still be answered.
    pub fn note_dropped(&self, headers: &Headers, reason: DropReason, now: Instant) {
        let Some((src_port, dst_port)) =
            headers.ports().filter(|_| is_connection(headers.protocol) && may_open_flow(headers))
        else {
            return;
        };
        let (near, far) = (SocketAddr::new(headers.src, src_port), SocketAddr::new(headers.dst, dst_port));
        let answers = NatKey { protocol: headers.protocol, src: far, dst: near };
        let mut shard = self.flows.shard(near);
        let found = shard.find(&answers, self.now_ms(now)).filter(|(_, flow)| flow.phase == NatPhase::Opening);
        let Some((at, flow)) = found else { return };
        if reason.is_denial() {
            shard.remove(at);
        } else {
            flow.is_unsent = true;
        }
    }

    /// Translates a client's ICMP error about a packet from a virtual address.
    fn forward_error(&self, headers: &Headers, packet: &mut [u8], now_ms: u64) -> ForwardOutcome {
        let quote = QuotedPacket::parse(packet, headers).filter(|quote| quote.src == headers.dst);
        let found = quote.and_then(|quote| {
            let (src, dst) = quoted_ends(&quote)?;
            let key = NatKey { protocol: quote.protocol, src: dst, dst: src };
            let mut shard = self.flows.shard(key.src);
            let (_, flow) = shard.find(&key, now_ms)?;
            Some((quote, flow.backend, flow.mask))
        });
        let Some((quote, backend, mask)) = found else { return ForwardOutcome::Dropped(DropReason::IcmpUnrelated) };
        rewrite::quoted_ends(packet, headers, &quote, &AddressRewrite { src: Some(backend), dst: mask });
        rewrite::ends(packet, headers, &AddressRewrite { src: mask, dst: Some(backend) }, ChecksumState::Complete);
        ForwardOutcome::Translated
    }

    /// Makes a packet for the TUN come from its virtual address. `is_answer`: it is this host's own answer to a packet that was
    /// refused, which no other backend can change.
    pub fn backward(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        is_answer: bool,
        now: Instant,
    ) -> BackwardOutcome {
        if context.services.is_empty() && self.detours.load(Ordering::Relaxed) == 0 {
            return BackwardOutcome::Direct;
        }
        let (now_ms, now) = self.flow_time(now);
        if headers.is_later_fragment() {
            return if self.rewrite_later_fragment(headers, packet, now_ms) {
                BackwardOutcome::Translated
            } else {
                BackwardOutcome::Direct
            };
        }
        if matches!(headers.transport, Transport::Icmp(icmp) if icmp.is_error) {
            if is_answer
                && self.flows.tickets.has_servers()
                && self.inward_error(headers, packet, now_ms) != BackwardOutcome::Direct
            {
                return BackwardOutcome::Translated;
            }
            return self.backward_error(context, headers, packet, is_answer, now);
        }
        let Some((src_port, dst_port)) = headers.ports() else {
            return self.echo_reply(context, headers, packet, now_ms);
        };
        let (src, dst) = (SocketAddr::new(headers.src, src_port), SocketAddr::new(headers.dst, dst_port));
        let key = NatKey { protocol: headers.protocol, src, dst };
        let mut shard = self.flows.shard(dst);
        let Some((at, flow)) = shard.find(&key, now_ms).filter(|(_, flow)| flow.backend == src && !flow.is_inward())
        else {
            return BackwardOutcome::Direct;
        };
        if flow.filter_revision != context.tables.revision
            && let Some(reason) = opening::recheck(context, flow)
        {
            if reason.is_denial() {
                shard.remove(at);
            }
            return BackwardOutcome::Dropped(reason);
        }
        if flow.phase == NatPhase::Opening
            && let Some(tcp) = headers.tcp().filter(|tcp| tcp.flags.syn() && Self::is_admission_probe(context, flow))
            && let Some(probe) = shard.remove(at)
        {
            drop(shard);
            return self.switch_to_proxy(context, probe, tcp.ack, now);
        }
        let Some(flow) = shard.at(at) else { return BackwardOutcome::Direct };
        let refused = flow.phase == NatPhase::Opening
            && (headers.tcp().is_some_and(|tcp| tcp.flags.rst())
                || headers.sctp().is_some_and(|sctp| sctp.chunk == SctpHeader::ABORT));
        if refused && !is_answer {
            if let Some(syn) = opening::retry(&self.flows, shard, context, at, now) {
                return BackwardOutcome::Retry(syn);
            }
            shard = self.flows.shard(dst);
        }
        let Some((_, flow)) = shard.find(&key, now_ms) else { return BackwardOutcome::Direct };
        // The flow stays, so that `end_orphaned_flows` resets both ends.
        if !is_answer && !keeps_backend(context.services, flow, now_ms) {
            return BackwardOutcome::Dropped(DropReason::BackendGone);
        }
        if !passes(flow, headers, FlowSide::Backend, now_ms) {
            return BackwardOutcome::Dropped(DropReason::RateLimit);
        }
        if note_backend(flow, headers, now) {
            self.note_recent(flow, now_ms);
        }
        flow.touch(now_ms);
        let ends = AddressRewrite { src: Some(flow.vip), dst: flow.mask.map(|_| flow.client) };
        drop(shard);
        match self.apply_rewrite(headers, packet, &ends, checksum_state, now_ms) {
            ForwardOutcome::Pending => BackwardOutcome::Pending,
            ForwardOutcome::Dropped(reason) => BackwardOutcome::Dropped(reason),
            _ => BackwardOutcome::Translated,
        }
    }

    /// Translates an ICMP error about a packet sent to a backend.
    fn backward_error(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        is_answer: bool,
        now: FlowTime,
    ) -> BackwardOutcome {
        let now_ms = now.ms;
        let Some(quote) = QuotedPacket::parse(packet, headers).filter(|quote| quote.src == headers.dst) else {
            return BackwardOutcome::Direct;
        };
        let Some((src, dst)) = quoted_ends(&quote) else { return BackwardOutcome::Direct };
        let key = NatKey { protocol: quote.protocol, src: dst, dst: src };
        let mut shard = self.flows.shard(src);
        let Some((at, flow)) = shard.find(&key, now_ms).filter(|(_, flow)| flow.backend == dst && !flow.is_inward())
        else {
            return BackwardOutcome::Direct;
        };
        let (client, vip) = (flow.mask.map(|_| flow.client), flow.vip);
        let has_failed = is_unreachable(headers) && !is_answer;
        if has_failed && flow.phase == NatPhase::Opening && flow.syn.is_some() {
            if let Some(syn) = opening::retry(&self.flows, shard, context, at, now) {
                return BackwardOutcome::Retry(syn);
            }
        } else if has_failed
            && flow.protocol == protocol::UDP
            && !flow.is_detour()
            && is_from_backend(headers, flow, context.services)
        {
            // The datagram is lost. Its sender gets the error and may send it again.
            flow.set_phase(NatPhase::Closing);
            opening::abandon_backend(&self.flows, shard, context, at, now);
        } else {
            drop(shard);
        }
        rewrite::quoted_ends(packet, headers, &quote, &AddressRewrite { src: client, dst: Some(vip) });
        // An error from a router on the path keeps the router's address.
        let from = (headers.src == dst.ip()).then_some(vip);
        rewrite::ends(packet, headers, &AddressRewrite { src: from, dst: client }, ChecksumState::Complete);
        BackwardOutcome::Translated
    }

    /// Rewrites the ends, and remembers the translation for the datagram's later fragments.
    fn apply_rewrite(
        &self,
        headers: &Headers,
        packet: &mut [u8],
        ends: &AddressRewrite,
        checksum_state: ChecksumState,
        now_ms: u64,
    ) -> ForwardOutcome {
        if headers.is_partial() {
            return self.rewrite_first_fragment(headers, packet, ends, checksum_state, now_ms);
        }
        rewrite::ends(packet, headers, ends, checksum_state);
        ForwardOutcome::Translated
    }

    #[cold]
    fn rewrite_first_fragment(
        &self,
        headers: &Headers,
        packet: &mut [u8],
        ends: &AddressRewrite,
        checksum_state: ChecksumState,
        now_ms: u64,
    ) -> ForwardOutcome {
        let mut fragmented = self.fragmented.lock();
        let moves = |end: Option<SocketAddr>, port| end.is_some_and(|end| end.port() != port);
        let Some(sctp) = headers.sctp().filter(|it| moves(ends.src, it.src_port) || moves(ends.dst, it.dst_port))
        else {
            rewrite::ends(packet, headers, ends, checksum_state);
            fragmented.remember(headers, ends, now_ms);
            return ForwardOutcome::Translated;
        };
        let Some(len) = fragmented.take_len(headers) else {
            let is_kept = fragmented.keep(headers, packet, ends, now_ms);
            return if is_kept { ForwardOutcome::Pending } else { ForwardOutcome::Dropped(DropReason::FragmentLimit) };
        };
        rewrite::ends(packet, headers, ends, checksum_state);
        let header = packet.get_mut(headers.l4_offset.into()..).unwrap_or_default();
        crc32c::update_ports(header, (sctp.src_port, sctp.dst_port), len);
        ForwardOutcome::Translated
    }

    /// Takes the first fragment that has waited for this packet, whose headers are those from before its translation. The caller
    /// must translate it again, in the same direction.
    #[inline]
    #[must_use]
    pub fn take_first_fragment(&self, last: &Headers) -> Option<Box<[u8]>> {
        (last.protocol == protocol::SCTP && last.is_later_fragment()).then(|| self.fragmented.lock().release(last))?
    }

    fn rewrite_later_fragment(&self, headers: &Headers, packet: &mut [u8], now_ms: u64) -> bool {
        let ends = self.fragmented.lock().ends_of(headers, now_ms);
        ends.is_some_and(|ends| rewrite::ends(packet, headers, &ends, ChecksumState::Complete))
    }
}

/// Whether a packet may begin a flow: a SYN, an INIT, or any datagram.
fn may_open_flow(headers: &Headers) -> bool {
    match &headers.transport {
        Transport::Tcp(tcp) => tcp.flags.syn() && !tcp.flags.ack() && !tcp.flags.rst() && !tcp.flags.fin(),
        Transport::Sctp(sctp) => sctp.is_init(),
        _ => true,
    }
}

fn quoted_ends(quote: &QuotedPacket) -> Option<(SocketAddr, SocketAddr)> {
    let (src_port, dst_port) = quote.ports()?;
    Some((SocketAddr::new(quote.src, src_port), SocketAddr::new(quote.dst, dst_port)))
}

/// Host, protocol or port unreachable (RFC 792, RFC 4443 section 3.1), and not "too big".
fn is_unreachable(headers: &Headers) -> bool {
    let Transport::Icmp(icmp) = headers.transport else { return false };
    match headers.protocol {
        protocol::ICMP => icmp.kind == 3 && icmp.code != 4,
        _ => icmp.kind == 1,
    }
}

/// Whether an unreachable error comes from the backend itself, or from its host because the container is gone. Errors
/// from others are not trusted. A filter's error concerns this client only, and others may still get in (RFC 1812
/// section 5.2.7.1, RFC 4443 section 3.1).
fn is_from_backend(headers: &Headers, flow: &NatFlow, services: &ServiceTable) -> bool {
    let Transport::Icmp(icmp) = headers.transport else { return false };
    let is_prohibited = match headers.protocol {
        protocol::ICMP => matches!(icmp.code, 9 | 10 | 13),
        _ => matches!(icmp.code, 1 | 5 | 6),
    };
    let host = || services.find_for(flow.client.ip(), flow.vip, flow.protocol)?.backend(flow.backend)?.host;
    !is_prohibited && (headers.src == flow.backend.ip() || host() == Some(headers.src))
}

fn forward_rewrite(flow: &NatFlow) -> AddressRewrite {
    AddressRewrite { src: flow.mask, dst: Some(flow.backend) }
}

/// The same as [`has_valid_backend`], without a lookup while the services have not changed.
#[inline]
fn keeps_backend(services: &ServiceTable, flow: &NatFlow, now_ms: u64) -> bool {
    flow.revision == services.revision || has_valid_backend(services, flow, now_ms)
}

/// Whether a flow may go on using its backend.
pub(super) fn has_valid_backend(services: &ServiceTable, flow: &NatFlow, now_ms: u64) -> bool {
    if has_lost_link(services, flow) {
        return false;
    }
    if flow.is_detour() || flow.is_leg() {
        // The proxy ends its own connections, and an inward flow is checked at its client's next packet.
        return !matches!(flow.leg, MeshLeg::ToProxy(_)) || flow.is_inward() || mesh::has_proxy(services, flow);
    }
    let frontend = services.find_for(flow.client.ip(), flow.vip, flow.protocol);
    let is_connected = is_connection(flow.protocol) && flow.phase != NatPhase::Opening;
    match frontend.and_then(|frontend| frontend.backend(flow.backend)) {
        Some(backend) => backend.drained_at == 0 || now_ms < backend.drained_at,
        None if is_connected && frontend.is_some_and(|frontend| frontend.unlisted == UnlistedAction::Keep) => true,
        // Right after the start we have not heard from the other hosts yet.
        None => !services.has_heard_members,
    }
}

/// Whether a flow is shown under another address of its container, which has left that network since.
fn has_lost_link(services: &ServiceTable, flow: &NatFlow) -> bool {
    let client = flow.owner();
    let Some(snat_ip) = flow.mask.map(|mask| mask.ip()).filter(|snat_ip| *snat_ip != client) else { return false };
    let is_of_host =
        is_ticket(snat_ip) || [services.mask(client), services.gateway_address(client)].contains(&Some(snat_ip));
    services.has_heard_members
        && !is_of_host
        && !flow.is_outside
        && !services.linked_with(client).is_some_and(|own| own.contains(&snat_ip))
}

/// Whether a flow's backend still gets new flows.
fn backend_takes_new_flows(services: &ServiceTable, flow: &NatFlow) -> bool {
    let frontend = services.find_for(flow.client.ip(), flow.vip, flow.protocol);
    frontend.and_then(|frontend| frontend.backend(flow.backend)).is_some_and(|backend| !backend.draining)
}

/// Adds a restored flow to its backend's counters.
fn count_restored_flow(services: &ServiceTable, flow: &mut NatFlow) {
    let Some(frontend) = services.find_for(flow.client.ip(), flow.vip, flow.protocol) else { return };
    let Some(backend) = frontend.backend(flow.backend) else { return };
    flow.move_counts_to(frontend, backend);
}

impl NatTranslator {
    /// Ends the flows in one shard whose backend is no longer valid. Returns the resets for both ends of each
    /// connection, or `None` past the last shard.
    ///
    /// The client of an SCTP association gets an ABORT in answer to its next packet.
    pub fn end_orphaned_flows(
        &self,
        services: &ServiceTable,
        shard_index: usize,
        now: Instant,
    ) -> Option<Vec<FlowResets>> {
        let now_ms = self.now_ms(now);
        let ended =
            self.flows.nth_shard(shard_index)?.remove_matching(|flow| !has_valid_backend(services, flow, now_ms));
        let connections =
            ended.into_iter().filter(|flow| flow.protocol == protocol::TCP && flow.phase == NatPhase::Open);
        let endings = connections.map(|flow| {
            let [client, backend] = flow.expects;
            let near = flow.mask.unwrap_or(flow.client);
            FlowResets {
                to_client: tcp_reset(flow.vip, flow.client, client),
                to_backend: tcp_reset(near, flow.backend, backend),
            }
        });
        Some(endings.collect())
    }

    /// The virtual address through which a client of this host reached a backend. `client` is the source that the backend sees.
    #[must_use]
    pub fn vip_of(&self, protocol: u8, client: SocketAddr, backend: SocketAddr, now: Instant) -> Option<SocketAddr> {
        let mut shard = self.flows.shard(client);
        let (_, flow) = shard.find(&NatKey { protocol, src: backend, dst: client }, self.now_ms(now))?;
        (flow.backend == backend && !flow.is_detour()).then_some(flow.vip)
    }

    /// The backend that a client's next connection will get, if that follows from its address or from its remembered
    /// backend.
    #[must_use]
    pub fn foresee(&self, frontend: &Frontend, client: IpAddr, now_ms: u64) -> Option<String> {
        opening::predict(&self.flows, frontend, client, now_ms)
    }
}

/// The resets that end a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct FlowResets {
    /// From the virtual address to the client: for the TUN.
    pub to_client: Vec<u8>,
    /// From the client to the backend: as if it had come from the TUN.
    pub to_backend: Vec<u8>,
}
