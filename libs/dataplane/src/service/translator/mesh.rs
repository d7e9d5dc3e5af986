//! Leads connections through the mesh's proxy, and gives the proxy's own connections their client's address.
//!
//! A proxied call has two *legs* on a host, and each is a flow of the table. The filter judges the client and the instance in one of
//! them, and sees only the proxy and a ticket in the other.
//!
//! | side | leg | sent as | delivered as | translated |
//! | --- | --- | --- | --- | --- |
//! | client | to the proxy | client → service | ticket → proxy | before the filter |
//! | client | from the proxy | proxy → ticket | client → instance | before the filter |
//! | server | to the proxy | client → instance | ticket → proxy | after the filter |
//! | server | from the proxy | proxy → ticket | client → instance | after the filter |
//!
//! Replies take the reverse path. Flows that are translated after the filter are called *inward*.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use overlay_wire::icmp::{QuotedPacket, tcp_reset};
use overlay_wire::mesh::{MeshSide, PROXY_PORT};
use overlay_wire::packet::{Headers, Transport, protocol};
use overlay_wire::rewrite::{AddressRewrite, ChecksumState};
use overlay_wire::service::OverLimitAction;

use super::super::NatContext;
use super::super::flows::{NatFlow, NatKey, NatPhase};
use super::super::opening::{self, FlowTime};
use super::super::progress::{note_backend, note_client};
use super::super::table::Frontend;
use super::super::tickets::{MeshLeg, MeshTicket};
use super::{BackwardOutcome, ForwardOutcome, NatTranslator, forward_rewrite, may_open_flow, quoted_ends};
use crate::policy::{FlowTuple, RequestInspection};
use crate::reason::DropReason;

/// The most data by which a client can overtake a copy of its SYN: a window without scaling.
const FIRST_WINDOW_BYTES: u32 = 65_535;

impl NatTranslator {
    /// The meaning of a ticket, while it is valid.
    #[must_use]
    pub fn ticket(&self, address: IpAddr) -> Option<Arc<MeshTicket>> {
        self.flows.tickets.get(address)
    }

    /// Ends the tickets of clients that have given up their addresses, and the proxy's connections for them.
    pub fn end_tickets_of(&self, clients: &[IpAddr]) {
        for mut shard in (0..).map_while(|part| self.flows.nth_shard(part)) {
            shard.remove_matching(|flow| flow.is_leg() && clients.contains(&flow.owner()));
        }
    }

    /// Handles a packet from the TUN to a ticket.
    pub(super) fn to_ticket(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> ForwardOutcome {
        let is_from_proxy = context.services.mesh().is_some_and(|mesh| mesh.proxies.contains(&headers.src));
        let Some(tcp) = headers.tcp().filter(|_| is_from_proxy) else {
            return ForwardOutcome::Dropped(DropReason::NoTicket);
        };
        match (MeshSide::of(headers.dst), tcp.src_port == PROXY_PORT) {
            (Some(MeshSide::Client), false) => self.translate(context, headers, packet, checksum_state, now),
            (Some(MeshSide::Server), true) => self
                .inward_reply(headers, packet, checksum_state, now)
                .unwrap_or(ForwardOutcome::Refused(DropReason::NoTicket)),
            _ => ForwardOutcome::Direct,
        }
    }

    /// Opens the leg from the proxy to the instance that the ticket's port names.
    pub(super) fn open_for_client(
        &self,
        context: NatContext<'_>,
        key: &NatKey,
        now: FlowTime,
    ) -> Result<AddressRewrite, DropReason> {
        let (ticket, mesh) = self.ticket(key.dst.ip()).zip(context.services.mesh()).ok_or(DropReason::NoTicket)?;
        let client = ticket.client;
        let instance = match MeshSide::of(ticket.address) {
            Some(MeshSide::Server) => Some(&ticket.called),
            _ => mesh.entrances.get(&ticket.called).and_then(|it| it.targets.get(&key.dst.port())),
        };
        let instance = *instance.filter(|it| it.is_ipv4() == client.is_ipv4()).ok_or(DropReason::NoTicket)?;
        if MeshSide::of(ticket.address) == Some(MeshSide::Server) {
            opening::check_admitted(context, client, instance)?;
        }
        let bridged = mesh.bridged.iter().copied().find(|block| block.contains(instance.ip()));
        let source = context.sibling_towards(protocol::TCP, SocketAddr::new(client, 0), instance).unwrap_or(client);
        let is_hidden = context.needs_snat(protocol::TCP, SocketAddr::new(source, key.src.port()), instance, bridged)
            || MeshSide::of(ticket.address) == Some(MeshSide::Server) && mesh.host_addresses.contains(&client);
        let shown = if is_hidden { context.services.mask(client).ok_or(DropReason::NoBackend)? } else { source };
        let mask = opening::free_port(&self.flows, context, key, instance, shown, now)?;
        self.add_leg(context, NatFlow::without_frontend(key, instance, mask, now.at), MeshLeg::FromProxy(client), now)
    }

    /// Leads a new connection to a service to the proxy, if that is its path now.
    ///
    /// A client that no instance admits must not get a connection from the proxy either, and only the instance's host knows all rules.
    /// So the first SYN goes to an instance as usual, and [`Self::switch_to_proxy`] follows its answer.
    pub(super) fn open_to_proxy(
        &self,
        context: NatContext<'_>,
        frontend: &Frontend,
        key: &NatKey,
        now: FlowTime,
    ) -> Option<Result<AddressRewrite, ForwardOutcome>> {
        let mesh = opening::mesh_for(context, frontend, key)?;
        let Some(proxy) = mesh.proxy_for(key.src.ip()) else {
            return Some(Err(if mesh.is_starting { ForwardOutcome::Dropped } else { ForwardOutcome::Refused }(
                DropReason::MeshDown,
            )));
        };
        let Some(ticket) = self.issue(MeshSide::Client, key) else {
            return Some(Err(ForwardOutcome::Dropped(DropReason::ServiceFlowsFull)));
        };
        let has_instance = frontend.awaits_backend || frontend.backends().iter().any(|it| it.share() > 0);
        let needs_admission = has_instance || context.tables.spoke(key.src.ip()).is_some();
        if needs_admission && !ticket.is_admitted(context.tables.revision, now.ms) {
            return None;
        }
        let opened = opening::admit(frontend, now).and_then(|_| {
            let flow = self.leg_to(context, key, (proxy, &ticket), now)?.with_frontend(frontend);
            self.add_leg(context, flow, MeshLeg::ToProxy(ticket), now)
        });
        Some(opened.map_err(|reason| match (reason, frontend.limits.over) {
            (DropReason::ServiceLimit, OverLimitAction::Drop) | (DropReason::ServiceFlowsFull, _) => {
                ForwardOutcome::Dropped(reason)
            }
            _ => ForwardOutcome::Refused(reason),
        }))
    }

    /// Whether an instance's answer to this flow's SYN only shows that the client may use the proxy.
    pub(super) fn is_admission_probe(context: NatContext<'_>, flow: &NatFlow) -> bool {
        let key = flow.forward();
        let frontend = || context.services.find_for(key.src.ip(), key.dst, key.protocol);
        context.services.mesh().is_some()
            && !flow.is_leg()
            && frontend().is_some_and(|it| opening::mesh_for(context, it, &key).is_some())
    }

    /// Replaces such a flow, which has left the table, by one to the proxy. The instance's program never sees the connection.
    pub(super) fn switch_to_proxy(
        &self,
        context: NatContext<'_>,
        probe: NatFlow,
        expected_seq: u32,
        now: FlowTime,
    ) -> BackwardOutcome {
        let key = probe.forward();
        probe.state.note_answer(key.src.ip());
        let proxy = context.services.mesh().and_then(|mesh| mesh.proxy_for(key.src.ip()));
        let frontend = context.services.find_for(key.src.ip(), key.dst, key.protocol);
        let switched = || {
            let (proxy, frontend, ticket) = (proxy?, frontend?, self.issue(MeshSide::Client, &key)?);
            ticket.note_admitted(context.tables.revision, now.ms);
            let mut flow = self.leg_to(context, &key, (proxy, &ticket), now).ok()?.with_frontend(frontend);
            flow.is_unsent = true;
            self.add_leg(context, flow, MeshLeg::ToProxy(ticket), now).ok()
        };
        // Without a flow, the repeated SYN is refused or counted for the reason that applies.
        if switched().is_none() {
            probe.frontend.counts.failed.fetch_add(1, Ordering::Relaxed);
        }
        let reset = tcp_reset(probe.mask.unwrap_or(probe.client), probe.backend, expected_seq);
        BackwardOutcome::Turned { reset: reset.into(), syn: probe.syn }
    }

    /// Translates a packet that the filter has admitted, if it belongs to an inward flow or has to.
    pub fn inward(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> BackwardOutcome {
        let has_flows = self.flows.tickets.has_servers();
        let side = MeshSide::of(headers.dst);
        if !has_flows && side.is_none() && !context.tables.policy.has_request_rules() {
            return BackwardOutcome::Direct;
        }
        let (now_ms, now) = self.flow_time(now);
        if matches!(headers.transport, Transport::Icmp(icmp) if icmp.is_error) {
            return self.inward_error(headers, packet, now_ms);
        }
        let Some(tcp) = headers.tcp().filter(|_| side != Some(MeshSide::Client)) else {
            return BackwardOutcome::Direct;
        };
        let key = key_of(headers, (tcp.src_port, tcp.dst_port));
        let found = if has_flows { self.inward_flow(context, headers, &key, now_ms) } else { None };
        let ends = match found {
            Some(ends) => ends,
            None if side.is_some() && may_open_flow(headers) => {
                self.open_for_client(context, &key, now).map_err(BackwardOutcome::Refused)
            }
            None if side.is_some() => Err(BackwardOutcome::Refused(DropReason::NoTicket)),
            None => self.open_for_server(context, headers, &key, now),
        };
        match ends.map(|ends| self.apply_rewrite(headers, packet, &ends, checksum_state, now_ms)) {
            Ok(_) => BackwardOutcome::Translated,
            Err(back) => back,
        }
    }

    /// Follows an inward flow with a packet from its client. A new SYN ends an old flow with the same ends.
    fn inward_flow(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        key: &NatKey,
        now_ms: u64,
    ) -> Option<Result<AddressRewrite, BackwardOutcome>> {
        let mut shard = self.flows.shard(key.src);
        let (at, flow) = shard.find(key, now_ms).filter(|(_, flow)| flow.is_inward() && flow.client == key.src)?;
        let is_orphaned = matches!(flow.leg, MeshLeg::ToProxy(_)) && !has_proxy(context.services, flow);
        if is_orphaned || may_open_flow(headers) && !is_own_syn(flow, headers) {
            shard.remove(at);
            return (!may_open_flow(headers)).then_some(Err(BackwardOutcome::Refused(DropReason::MeshDown)));
        }
        if let Err(reason) = opening::recheck_inward(context, flow) {
            if !reason.is_denial() {
                return Some(Err(BackwardOutcome::Dropped(reason)));
            }
            shard.remove(at);
            return Some(Err(BackwardOutcome::Refused(reason)));
        }
        note_client(flow, headers);
        flow.touch(now_ms);
        Some(Ok(forward_rewrite(flow)))
    }

    /// Leads a connection to the proxy if rules are about its requests. `Err` has the outcome for a packet that does not go there.
    fn open_for_server(
        &self,
        context: NatContext<'_>,
        headers: &Headers,
        key: &NatKey,
        now: FlowTime,
    ) -> Result<AddressRewrite, BackwardOutcome> {
        let (tables, tuple) = (context.tables, tuple_of(key));
        // Rules are about the real client, also where the service address stands in for it.
        let real = self.hidden_client(context, key, now.ms).map(|src| FlowTuple { src, ..tuple });
        let real = real.filter(|it| tables.inspection(it) >= tables.inspection(&tuple)).unwrap_or(tuple);
        let inspection = tables.inspection(&real);
        let needs_proxy = inspection != RequestInspection::None
            || may_open_flow(headers) && is_diverted_from_host(context, tuple.src);
        if !needs_proxy || !tables.is_own_container(tuple.dst) {
            return Err(BackwardOutcome::Direct);
        }
        let unchecked = |back| if inspection == RequestInspection::Enforced { back } else { BackwardOutcome::Direct };
        if !may_open_flow(headers) {
            // Acknowledgements let a response finish that is under way.
            let has_no_data = headers.payload_len() == 0 && !headers.is_partial();
            let is_harmless = has_no_data
                || headers.tcp().is_some_and(|tcp| tcp.flags.rst())
                || context.conntrack.awaits_reply(&tuple, now.at);
            return Err(if is_harmless {
                BackwardOutcome::Direct
            } else {
                unchecked(BackwardOutcome::Refused(DropReason::MeshBypass))
            });
        }
        let mesh = context.services.mesh();
        let Some(proxy) = mesh.and_then(|mesh| mesh.proxy_for(tuple.src)) else {
            let is_expected = mesh.is_none_or(|mesh| mesh.is_starting);
            return Err(unchecked(if is_expected { BackwardOutcome::Dropped } else { BackwardOutcome::Refused }(
                DropReason::MeshDown,
            )));
        };
        let opened = self
            .issue(MeshSide::Server, &NatKey { src: (real.src, 0).into(), ..*key })
            .ok_or(DropReason::ServiceFlowsFull)
            .and_then(|ticket| {
                let mut flow = self.leg_to(context, key, (proxy, &ticket), now)?;
                flow.is_outside = tables.is_outside(tuple.src);
                self.add_leg(context, flow, MeshLeg::ToProxy(ticket), now)
            });
        opened.map_err(|reason| unchecked(BackwardOutcome::Dropped(reason)))
    }

    /// Whether a connection goes straight to an instance of this host, although its requests must be checked.
    pub(in crate::service) fn bypasses_proxy(&self, context: NatContext<'_>, tuple: &FlowTuple, now: Instant) -> bool {
        let now_ms = self.now_ms(now);
        let key = NatKey {
            protocol: tuple.protocol,
            src: (tuple.src, tuple.src_port).into(),
            dst: (tuple.dst, tuple.dst_port).into(),
        };
        if !self.must_be_checked(context, &key, now_ms) {
            return false;
        }

        let mut shard = self.flows.shard(key.src);
        !shard.find(&key, now_ms).is_some_and(|(_, flow)| flow.is_inward() && flow.client == key.src)
    }

    /// Whether this host enforces rules about a connection's requests.
    pub(in crate::service) fn must_be_checked(&self, context: NatContext<'_>, key: &NatKey, now_ms: u64) -> bool {
        let tuple = tuple_of(key);
        let is_enforced_for =
            |src| context.tables.inspection(&FlowTuple { src, ..tuple }) == RequestInspection::Enforced;

        context.tables.is_own_container(tuple.dst)
            && (is_enforced_for(tuple.src) || self.hidden_client(context, key, now_ms).is_some_and(is_enforced_for))
    }

    /// The client of a connection that comes from this host's service address.
    fn hidden_client(&self, context: NatContext<'_>, key: &NatKey, now_ms: u64) -> Option<IpAddr> {
        context.services.mask(key.src.ip()).filter(|mask| *mask == key.src.ip())?;
        let mut shard = self.flows.shard(key.src);
        let (_, flow) = shard.find(&NatKey { src: key.dst, dst: key.src, ..*key }, now_ms)?;
        (flow.mask == Some(key.src) && !flow.is_inward()).then(|| flow.owner())
    }

    /// Translates a reply of an inward flow, before the filter sees it. `None` if it is no such reply.
    pub(super) fn inward_reply(
        &self,
        headers: &Headers,
        packet: &mut [u8],
        checksum_state: ChecksumState,
        now: Instant,
    ) -> Option<ForwardOutcome> {
        let ((now_ms, now), tcp) = (self.flow_time(now), headers.tcp()?);
        let key = key_of(headers, (tcp.src_port, tcp.dst_port));
        let mut shard = self.flows.shard(key.dst);
        let (_, flow) = shard.find(&key, now_ms).filter(|(_, flow)| flow.is_inward() && flow.backend == key.src)?;
        if note_backend(flow, headers, now) {
            self.note_recent(flow, now_ms);
        }
        // Only the client keeps its ticket alive.
        if matches!(flow.leg, MeshLeg::FromProxy(_)) {
            flow.touch(now_ms);
        }
        let ends = AddressRewrite { src: Some(flow.vip), dst: Some(flow.client) };
        drop(shard);
        Some(self.apply_rewrite(headers, packet, &ends, checksum_state, now_ms))
    }

    /// Passes an ICMP error about such a reply to the proxy, which has sent it in the instance's name.
    pub(super) fn inward_error(&self, headers: &Headers, packet: &mut [u8], now_ms: u64) -> BackwardOutcome {
        let quote = QuotedPacket::parse(packet, headers).filter(|quote| quote.protocol == protocol::TCP);
        let is_inward = quote.as_ref().and_then(quoted_ends).is_some_and(|(src, dst)| {
            let key = NatKey { protocol: protocol::TCP, src: dst, dst: src };
            self.flows.shard(dst).find(&key, now_ms).is_some_and(|(_, flow)| flow.is_inward() && flow.client == dst)
        });
        let is_translated = is_inward && self.forward_error(headers, packet, now_ms) == ForwardOutcome::Translated;
        if is_translated { BackwardOutcome::Translated } else { BackwardOutcome::Direct }
    }

    fn issue(&self, side: MeshSide, key: &NatKey) -> Option<Arc<MeshTicket>> {
        let pair = (key.src.ip(), key.dst);
        self.flows.tickets.issue(side, pair, self.flows.secret_hash_of(pair))
    }

    /// A flow that reaches the proxy from a ticket.
    fn leg_to(
        &self,
        context: NatContext<'_>,
        key: &NatKey,
        (proxy, ticket): (SocketAddr, &MeshTicket),
        now: FlowTime,
    ) -> Result<NatFlow, DropReason> {
        let mask = opening::free_port(&self.flows, context, key, proxy, ticket.address, now)?;
        Ok(NatFlow::without_frontend(key, proxy, mask, now.at))
    }

    fn add_leg(
        &self,
        context: NatContext<'_>,
        mut flow: NatFlow,
        leg: MeshLeg,
        now: FlowTime,
    ) -> Result<AddressRewrite, DropReason> {
        (flow.leg, flow.revision, flow.filter_revision) = (leg, context.services.revision, context.tables.revision);
        let ends = forward_rewrite(&flow);
        self.flows.shard(flow.client).add(flow, now.ms).map(|()| ends).map_err(|_| DropReason::ServiceFlowsFull)
    }
}

/// Whether the proxy at the end of a flow still has its address.
pub(super) fn has_proxy(services: &super::ServiceTable, flow: &NatFlow) -> bool {
    services.mesh().is_some_and(|mesh| mesh.proxies.contains(&flow.backend.ip()))
}

/// Whether a SYN belongs to this flow. A client repeats it if the answer is lost or late. On a new leg it would get another
/// sequence number, and the connection would hang or be reset.
fn is_own_syn(flow: &NatFlow, headers: &Headers) -> bool {
    let [_, acknowledged] = flow.expects;
    match flow.phase {
        NatPhase::Opening => true,
        NatPhase::Open => headers.tcp().is_some_and(|syn| acknowledged.wrapping_sub(syn.seq) <= FIRST_WINDOW_BYTES),
        NatPhase::Idle | NatPhase::Closing => false,
    }
}

/// Whether this host's own packet was routed here on its way to a container. The reply would not pass the filter, so such a
/// connection needs the proxy even if no rule covers it.
fn is_diverted_from_host(context: NatContext<'_>, source: IpAddr) -> bool {
    let is_host = context.tables.local.host.contains(&source)
        || context.services.mesh().is_some_and(|mesh| mesh.host_addresses.contains(&source));
    is_host && !context.tables.is_node
}

fn key_of(headers: &Headers, (src_port, dst_port): (u16, u16)) -> NatKey {
    NatKey { protocol: protocol::TCP, src: (headers.src, src_port).into(), dst: (headers.dst, dst_port).into() }
}

fn tuple_of(NatKey { protocol, src, dst }: &NatKey) -> FlowTuple {
    FlowTuple { src: src.ip(), dst: dst.ip(), protocol: *protocol, src_port: src.port(), dst_port: dst.port() }
}
