//! Assigns backends to new flows, and retries with another when one does not answer.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::time::Instant;

use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use overlay_wire::service::BalancingAlgorithm;
use parking_lot::MutexGuard;

use super::NatContext;
use super::balance::PickInputs;
use super::flows::{InsertError, NatFlow, NatKey, NatShard, NatTable, is_connection};
use super::mesh_table::MeshTable;
use super::outlier::note_failure;
use super::table::{Backend, Frontend, FrontendClients};
use super::tickets::MeshLeg;
use crate::end::EndClass;
use crate::party::PartyKind;
use crate::path::label_use;
use crate::policy::pod_policy::TRANSLATOR_PORTS;
use crate::policy::{DecidedBy, DefaultReason, FilterDecision, FlowTuple};
use crate::reason::DropReason;
use crate::tables::OwnerLocation;

/// How many backends are tried for one flow when the first ones already have a flow from the same client port.
const MAX_CLASHES: usize = 8;
/// The most ports tried in one search for an SNAT port.
const MAX_PORT_ATTEMPTS: u16 = 2048;
/// The lowest SNAT port.
const FIRST_SNAT_PORT: u16 = TRANSLATOR_PORTS.start;
/// The number of SNAT ports. They lie below the kernel's ephemeral ports, which published ports keep.
const SNAT_PORT_COUNT: u16 = TRANSLATOR_PORTS.end - FIRST_SNAT_PORT;

/// One moment, by both clocks.
#[derive(Clone, Copy, Debug)]
pub(super) struct FlowTime {
    /// The system's monotonic time.
    pub(super) at: Instant,
    /// Milliseconds since the table was made.
    pub(super) ms: u64,
}

/// Gives a new flow a backend. `Err` when the packet cannot go anywhere.
pub(super) fn open(
    flows: &NatTable,
    context: NatContext<'_>,
    frontend: &Frontend,
    key: &NatKey,
    now: FlowTime,
) -> Result<NatFlow, DropReason> {
    choose(flows, context, frontend, key, admit(frontend, now)?, &[], now)
}

/// Counts a new flow within its service's limits, and returns its number.
pub(super) fn admit(frontend: &Frontend, now: FlowTime) -> Result<u64, DropReason> {
    let state = &frontend.state;
    let limits = &frontend.limits;
    let is_full = |most: u32, now: &std::sync::atomic::AtomicU32| most > 0 && now.load(Ordering::Relaxed) >= most;
    if is_full(limits.max_connections, &state.active)
        || is_full(limits.max_pending, &state.pending)
        || !state.opens.take(1, limits.connects_per_sec.into(), now.ms)
    {
        state.counts.limited.fetch_add(1, Ordering::Relaxed);
        return Err(DropReason::ServiceLimit);
    }
    Ok(state.counts.opened.fetch_add(1, Ordering::Relaxed))
}

/// The mesh, if a connection to a service is for the proxy. Clients outside the overlay are balanced by connection.
pub(super) fn mesh_for<'a>(context: NatContext<'a>, frontend: &Frontend, key: &NatKey) -> Option<&'a MeshTable> {
    let is_inside = frontend.clients == FrontendClients::Inside && !context.is_outside_client(key.src.ip());
    context
        .services
        .mesh()
        .filter(|mesh| key.protocol == protocol::TCP && is_inside && mesh.takes(key.src.ip(), key.dst))
}

/// Chooses a backend that is not in `tried`, and builds the flow without inserting it.
fn choose(
    flows: &NatTable,
    context: NatContext<'_>,
    frontend: &Frontend,
    key: &NatKey,
    sequence: u64,
    tried: &[SocketAddr],
    now: FlowTime,
) -> Result<NatFlow, DropReason> {
    let client = key.src.ip();
    let pick_inputs = PickInputs {
        is_admission_probe: mesh_for(context, frontend, key).is_some(),
        ..pick_inputs(flows, frontend, key, sequence, now.ms)
    };
    let is_untried = |backend: &Backend| !tried.contains(&backend.address);
    let may_reach = |backend: &Backend| context.may_reach(frontend, key.src, backend.address);
    let mut picked = pick(flows, frontend, client, &pick_inputs, is_untried);
    // If the client may reach none, the first choice stands, and the filter refuses it with the reason.
    if picked.is_some_and(|backend| !may_reach(backend)) && frontend.backends().iter().any(may_reach) {
        picked = pick(flows, frontend, client, &pick_inputs, |backend| is_untried(backend) && may_reach(backend));
    }
    let Some(backend) = picked else {
        frontend.state.counts.empty.fetch_add(1, Ordering::Relaxed);
        return Err(DropReason::NoBackend);
    };
    let sibling = context.sibling_towards(key.protocol, key.src, backend.address);
    if sibling.is_none() && context.masquerade_awaits_labels(frontend, key.src, backend.address) {
        return Err(DropReason::IdentityUnknown);
    }
    let snat_address = sibling.or_else(|| context.masquerade_address(frontend, key.src, backend.address));
    let mask = mask(flows, context, backend, key, snat_address, now)?;
    if let Some(timeout) = frontend.affinity {
        let until = now.ms.saturating_add(u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX));
        flows.affinity_shard(client).set_affinity(client, frontend.vip, backend.address, until, now.ms);
    }
    let mut flow = NatFlow::new(key, frontend, backend, mask, now.at);
    flow.tried = tried.to_vec();
    flow.revision = context.services.revision;
    flow.filter_revision = context.tables.revision;
    Ok(flow)
}

/// Picks among some backends: the one that the client had before, or else preferably one that has not failed it.
fn pick<'a>(
    flows: &NatTable,
    frontend: &'a Frontend,
    client: IpAddr,
    pick_inputs: &PickInputs,
    is_eligible: impl Fn(&Backend) -> bool,
) -> Option<&'a Backend> {
    let now_ms = pick_inputs.now_ms;
    let kept = frontend.affinity.and_then(|_| flows.affinity_shard(client).affinity(client, frontend.vip, now_ms));
    let kept = kept
        .and_then(|address| frontend.backend(address))
        .filter(|backend| is_eligible(backend) && backend.share() > 0 && !backend.state.is_ejected_for(client, now_ms));
    let is_open = |backend: &Backend| is_eligible(backend) && !backend.state.is_avoided_by(client, now_ms);
    kept.or_else(|| frontend.pick(pick_inputs, is_open)).or_else(|| frontend.pick(pick_inputs, &is_eligible))
}

/// Inserts a flow. If its backend already has a flow with the same ends, another backend is chosen.
pub(super) fn insert(
    flows: &NatTable,
    context: NatContext<'_>,
    frontend: &Frontend,
    mut flow: NatFlow,
    now: FlowTime,
) -> Result<SocketAddr, DropReason> {
    let key = NatKey { protocol: flow.protocol, src: flow.client, dst: flow.vip };
    for sequence in 0..MAX_CLASHES {
        let (backend, state) = (flow.backend, std::sync::Arc::clone(&flow.state));
        let (tried, syn) = (flow.tried.clone(), flow.syn.clone());
        match flows.shard(key.src).add(flow, now.ms) {
            Ok(()) => {
                state.picked.fetch_add(1, Ordering::Relaxed);
                return Ok(backend);
            }
            Err(InsertError::Full) => return Err(DropReason::ServiceFlowsFull),
            Err(InsertError::KeyInUse) => {}
        }
        let avoided = [&tried[..], &[backend]].concat();
        flow = choose(flows, context, frontend, &key, sequence as u64, &avoided, now)?;
        flow.syn = syn;
    }
    Err(DropReason::ServiceFlowsFull)
}

/// Records a failed connect against the backend, and moves the flow to another one if it may. If the flow moved,
/// returns the client's SYN for resending; otherwise the flow is unchanged.
pub(super) fn retry(
    flows: &NatTable,
    mut shard: MutexGuard<'_, NatShard>,
    context: NatContext<'_>,
    at: u32,
    now: FlowTime,
) -> Option<Box<[u8]>> {
    let old = shard.remove(at)?;
    drop(shard);
    if fail_over(flows, context, &old, now).is_none() {
        // Nothing else to try: the flow stays, so that what came from the backend reaches the client.
        let _ = flows.shard(old.client).add(old, now.ms);
        return None;
    }
    old.syn
}

/// Records that nothing listens for a flow's datagrams at its backend. The next datagram goes to another backend, if
/// there is one.
pub(super) fn abandon_backend(
    flows: &NatTable,
    mut shard: MutexGuard<'_, NatShard>,
    context: NatContext<'_>,
    at: u32,
    now: FlowTime,
) {
    let Some(old) = shard.remove(at) else { return };
    drop(shard);
    let _ = fail_over(flows, context, &old, now);
}

/// Records that a backend failed, and gives its flow, already removed from the table, to another backend if that is
/// allowed.
fn fail_over(flows: &NatTable, context: NatContext<'_>, old: &NatFlow, now: FlowTime) -> Option<()> {
    let frontend = context.services.find_for(old.client.ip(), old.vip, old.protocol)?;
    note_failure(frontend, old.backend, old.client.ip(), now.ms);
    // A retry needs the saved SYN.
    let may_move = !is_connection(old.protocol) || old.syn.is_some();
    if !may_move || old.tried.len() >= frontend.retries.into() {
        return None;
    }
    let key = NatKey { protocol: old.protocol, src: old.client, dst: old.vip };
    let tried = [&old.tried[..], &[old.backend]].concat();
    let sequence = frontend.state.counts.opened.load(Ordering::Relaxed);
    let mut flow = choose(flows, context, frontend, &key, sequence, &tried, now).ok()?;
    flow.syn = old.syn.clone();
    insert(flows, context, frontend, flow, now).ok()?;
    frontend.state.counts.retried.fetch_add(1, Ordering::Relaxed);
    Some(())
}

/// The inputs to the choice of a backend. Those that must agree across hosts are not keyed with this host's secret.
fn pick_inputs(flows: &NatTable, frontend: &Frontend, key: &NatKey, sequence: u64, now_ms: u64) -> PickInputs {
    let words = |address: IpAddr| match address {
        IpAddr::V4(v4) => [0, u64::from(u32::from(v4))],
        IpAddr::V6(v6) => [(u128::from(v6) >> 64) as u64, u128::from(v6) as u64],
    };
    let [high, low] = words(key.src.ip());
    let client_hash = super::maglev::hash_words(&[high, low]);
    let flow_hash = if frontend.affinity.is_some() {
        client_hash
    } else {
        let [vip_high, vip_low] = words(key.dst.ip());
        let ports = u64::from(key.src.port()) << 32 | u64::from(key.dst.port()) << 16 | u64::from(key.protocol);
        super::maglev::hash_words(&[high, low, vip_high, vip_low, ports])
    };
    let random = flows.secret_hash(&[high, low, u64::from(key.src.port()), sequence, now_ms]);
    PickInputs { flow_hash, client_hash, random, now_ms, is_admission_probe: false }
}

/// The source that the backend should see. Its reply must come back through the packet path, which would not happen for
/// a neighbour on a bridge, a client talking to itself or to its own host, or the host talking to its containers. The
/// reply must also be distinguishable from replies to the client's other connections, which may use the same port
/// because the kernel chose it for another destination. `snat_address` replaces the client's address in any case.
fn mask(
    flows: &NatTable,
    context: NatContext<'_>,
    backend: &Backend,
    key: &NatKey,
    snat_address: Option<IpAddr>,
    now: FlowTime,
) -> Result<Option<SocketAddr>, DropReason> {
    let client = snat_address.unwrap_or(key.src.ip());
    let snat_ip = if context.hides(key.protocol, SocketAddr::new(client, key.src.port()), backend) {
        context.services.mask(client).ok_or(DropReason::NoBackend)?
    } else if snat_address.is_some() {
        client
    } else {
        let answers = NatKey { protocol: key.protocol, src: backend.address, dst: key.src };
        let is_taken = flows.shard(key.src).is_in_use(&answers)
            || context.conntrack.is_live(key.protocol, key.src, backend.address, now.at);
        if !is_taken {
            return Ok(None);
        }
        client
    };
    free_port(flows, context, key, backend.address, snat_ip, now).map(Some)
}

impl NatContext<'_> {
    /// Whether a source is a machine outside the overlay, and this host's kernel leads such clients to services.
    pub(super) fn is_outside_client(&self, source: IpAddr) -> bool {
        self.services.gateway_address(source).is_some()
            && self.tables.owner(source).is_none()
            && !self.tables.in_pool(source)
    }

    /// The SNAT address for a client: the gateway address, if the backend sees it instead of the client's.
    /// A public address is open to the world, so a container that
    /// is barred from the backend only by network isolation is treated as an outside client.
    #[must_use]
    pub fn masquerade_address(&self, frontend: &Frontend, client: SocketAddr, backend: SocketAddr) -> Option<IpAddr> {
        let (src, dst, protocol) = (client.ip(), backend.ip(), frontend.protocol);
        let is_masked = match frontend.clients {
            // The gateway address has rights that a spoke lacks.
            _ if self.tables.spoke(src).is_some() => false,
            // A network behind this host keeps its address wherever a rule or the default lets it call the backend itself.
            FrontendClients::Outside | FrontendClients::OutsideMasked | FrontendClients::InsideAtExternalAddress
                if self.tables.routed_party(src).kind == PartyKind::Network =>
            {
                let decision = self.tables.decide_new(&FlowTuple::between(protocol, client, backend));
                decision.by == DecidedBy::Default(DefaultReason::Stranger)
            }
            FrontendClients::OutsideMasked => true,
            FrontendClients::InsideAtExternalAddress => {
                let tuple = FlowTuple { src, dst, protocol, src_port: client.port(), dst_port: backend.port() };
                self.tables.policy.only_separates(&tuple)
            }
            FrontendClients::Inside
            | FrontendClients::InsideAtProxy
            | FrontendClients::Gateway
            | FrontendClients::Outside => false,
        };
        is_masked.then(|| self.services.gateway_address(src))?
    }

    /// Whether unknown labels decide if a container is treated as an outside client. Its flow could not change that later.
    fn masquerade_awaits_labels(&self, frontend: &Frontend, client: SocketAddr, backend: SocketAddr) -> bool {
        let tuple = FlowTuple::between(frontend.protocol, client, backend);
        frontend.clients == FrontendClients::InsideAtExternalAddress
            && self.tables.policy.are_in_different_networks(&tuple)
            && self.tables.decide_new(&tuple).missing().is_some()
    }

    /// The address that a local container has in a server's network, if it calls from another network and would be refused.
    ///
    /// A container has routes only to the blocks that existed when it was attached, and none to the instances behind a virtual address.
    #[inline]
    #[must_use]
    pub fn sibling_towards(&self, protocol: u8, client: SocketAddr, server: SocketAddr) -> Option<IpAddr> {
        let addresses = self.services.linked_with(client.ip())?;
        let sent = FlowTuple::between(protocol, client, server);
        if !self.tables.policy.are_in_different_networks(&sent) || !self.tables.in_pool(sent.dst) {
            return None;
        }
        let is_near = |src: &IpAddr| {
            src.is_ipv4() == client.is_ipv4()
                && !self.tables.policy.are_in_different_networks(&FlowTuple { src: *src, ..sent })
        };
        addresses.iter().copied().find(is_near).filter(|_| !self.tables.decide_new(&sent).allows())
    }

    /// Whether the balancer should consider a backend for a client: this host's filter does not refuse the pair for certain.
    /// Kubernetes balances without regard to policies.
    #[must_use]
    pub fn may_reach(&self, frontend: &Frontend, client: SocketAddr, backend: SocketAddr) -> bool {
        if frontend.clients != FrontendClients::Inside || frontend.backends().len() < 2 || self.tables.is_node {
            return true;
        }
        let src = self.sibling_towards(frontend.protocol, client, backend).unwrap_or(client.ip());
        let decision =
            self.tables.decide_new(&FlowTuple { src, ..FlowTuple::between(frontend.protocol, client, backend) });
        // The host, and a client that calls itself, are judged under the service address.
        decision.allows() || decision.missing().is_some() || self.needs_snat(frontend.protocol, client, backend, None)
    }

    /// The policy's refusal of a connection to a proxy, by the address that is called. `None` for any other destination.
    #[must_use]
    pub fn refusal_at_proxy(&self, protocol: u8, client: SocketAddr, called: SocketAddr) -> Option<FilterDecision> {
        self.services.find(called, protocol).filter(|frontend| frontend.clients == FrontendClients::InsideAtProxy)?;
        let tuple = FlowTuple::between(protocol, client, called);
        Some(self.tables.decide_new(&tuple)).filter(|decision| !decision.allows())
    }

    /// Whether the backend must see this host as the client, because its reply would otherwise bypass the packet path.
    #[must_use]
    pub fn hides(&self, protocol: u8, client: SocketAddr, backend: &Backend) -> bool {
        self.needs_snat(protocol, client, backend.address, backend.bridged)
    }

    /// The same for a backend's address, and the block of its neighbours on a bridge.
    pub(super) fn needs_snat(
        &self,
        protocol: u8,
        client: SocketAddr,
        backend: SocketAddr,
        bridged: Option<Prefix>,
    ) -> bool {
        let (from, address) = (client.ip(), backend.ip());
        let is_host = |address: IpAddr| self.tables.local.host.contains(&address);
        let is_served_here = self.tables.policy.is_served_here(backend);
        let owner = self.tables.next_hop(address);
        // The kernel would not forward a packet from the TUN that has one of its own addresses as source.
        if owner.is_none() && is_host(from) {
            return true;
        }
        // The host's replies to a spoke pass the packet path anyway, and the rules have to see its address.
        if is_host(address) && self.tables.spoke(from).is_some() {
            return false;
        }
        (is_served_here || owner == Some(OwnerLocation::Local))
            && (bridged.is_some_and(|block| block.contains(from))
                || from == address
                || is_host(from)
                // A client that the filter bars from the host keeps its address, so that the filter can refuse it.
                || (is_served_here || is_host(address)) && decide_to_host(*self, protocol, client, backend).allows())
    }
}

/// The filter's verdict on a client, by its real address, that connects to a backend on this host itself.
fn decide_to_host(context: NatContext<'_>, protocol: u8, client: SocketAddr, backend: SocketAddr) -> FilterDecision {
    let tuple = FlowTuple::between(protocol, client, backend);
    if context.tables.is_foreign_spoke(tuple.src) {
        let labels = label_use(context.tables, [context.tables.next_hop(tuple.src), None]);
        return context.tables.policy.decide_with(&tuple, EndClass::Foreign, EndClass::Host, labels);
    }
    let is_network = context.tables.routed_party(tuple.src).kind == PartyKind::Network;
    context.tables.policy.decide(&tuple, if is_network { EndClass::Behind } else { EndClass::Member }, EndClass::Host)
}

/// Rechecks a flow that was admitted under other tables, and returns the reason if it must end. Only this code knows
/// the real client when a backend sees the host's address or the gateway address instead.
#[cold]
pub(super) fn recheck(context: NatContext<'_>, flow: &mut NatFlow) -> Option<DropReason> {
    let is_host = |address: IpAddr| context.tables.local.host.contains(&address);
    let (client, backend) = (SocketAddr::new(flow.owner(), flow.client.port()), flow.backend);
    let is_hidden = flow.mask.is_some_and(|mask| mask.ip() != client.ip());
    let is_on_host = is_host(backend.ip()) || context.tables.policy.is_served_here(backend);
    if is_hidden && is_on_host && !is_host(client.ip()) {
        let snat_address =
            context.services.gateway_address(client.ip()).filter(|_| context.is_outside_client(client.ip()));
        let decision = decide_to_host(
            context,
            flow.protocol,
            SocketAddr::new(snat_address.unwrap_or(client.ip()), client.port()),
            backend,
        );
        if decision.missing().is_some() {
            return Some(DropReason::IdentityUnknown);
        }
        if !decision.allows() {
            return Some(DropReason::PolicyRevoked);
        }
    }
    let is_behind_gateway = flow.mask.map(|mask| mask.ip()) == context.services.gateway_address(client.ip());
    if is_hidden && is_behind_gateway && context.tables.owner(client.ip()) == Some(OwnerLocation::Local) {
        let decision = context.tables.decide_again(&FlowTuple::between(flow.protocol, client, backend));
        if decision.missing().is_some() {
            return Some(DropReason::IdentityUnknown);
        }
        if !decision.allows() && matches!(decision.by, DecidedBy::Rule(_)) {
            return Some(DropReason::PolicyRevoked);
        }
    }
    if let Some(refusal) = context.refusal_at_proxy(flow.protocol, flow.client, flow.vip) {
        return Some(if refusal.missing().is_some() { DropReason::IdentityUnknown } else { DropReason::PolicyRevoked });
    }
    flow.filter_revision = context.tables.revision;
    None
}

/// Asks the filter about a client for which the proxy connects to an instance of this host. No packet shows it that pair.
pub(super) fn check_admitted(context: NatContext<'_>, client: IpAddr, instance: SocketAddr) -> Result<(), DropReason> {
    let tuple =
        FlowTuple { src: client, dst: instance.ip(), protocol: protocol::TCP, src_port: 0, dst_port: instance.port() };
    match context.tables.decide_again(&tuple) {
        decision if decision.missing().is_some() => Err(DropReason::IdentityUnknown),
        decision if decision.allows() => Ok(()),
        _ => Err(DropReason::PolicyRevoked),
    }
}

/// The same for an inward flow from the proxy that was admitted under other tables.
pub(super) fn recheck_inward(context: NatContext<'_>, flow: &mut NatFlow) -> Result<(), DropReason> {
    if let MeshLeg::FromProxy(client) = flow.leg
        && flow.filter_revision != context.tables.revision
    {
        check_admitted(context, client, flow.backend)?;
        flow.filter_revision = context.tables.revision;
    }
    Ok(())
}

/// Picks a port at an address that no flow to the backend uses. Ports are used in rotation, because the backend may
/// still be waiting for late packets of a recent connection and refuse a new one at first (RFC 9293 section 3.10.7.4,
/// TIME-WAIT).
///
/// After a restart the filter may track a connection that is not known here. It would drop the SYN of a new one with the same ends.
pub(super) fn free_port(
    flows: &NatTable,
    context: NatContext<'_>,
    key: &NatKey,
    backend: SocketAddr,
    snat_ip: IpAddr,
    now: FlowTime,
) -> Result<SocketAddr, DropReason> {
    // Choose the port so that both keys of the flow are in one shard.
    let shard = flows.shard_of(key.src);
    let mut held = flows.shard(key.src);
    let first = held.next_port;
    let (sequence, mask) = (0..MAX_PORT_ATTEMPTS)
        .map(|step| (first + step) % SNAT_PORT_COUNT)
        .map(|sequence| (sequence, SocketAddr::new(snat_ip, FIRST_SNAT_PORT + sequence)))
        .filter(|(_, mask)| flows.shard_of(*mask) == shard)
        .filter(|(_, mask)| !held.is_in_use(&NatKey { protocol: key.protocol, src: backend, dst: *mask }))
        .find(|(_, mask)| {
            !is_connection(key.protocol) || !context.conntrack.is_live(key.protocol, *mask, backend, now.at)
        })
        .ok_or(DropReason::ServiceFlowsFull)?;
    held.next_port = sequence + 1;
    Ok(mask)
}

/// See [`NatTranslator::foresee`](super::NatTranslator::foresee).
pub(super) fn predict(flows: &NatTable, frontend: &Frontend, client: IpAddr, now_ms: u64) -> Option<String> {
    let takes = |backend: &&Backend| backend.share() > 0 && !backend.state.is_ejected_for(client, now_ms);
    if frontend.affinity.is_some()
        && let Some(kept) = flows.affinity_shard(client).affinity(client, frontend.vip, now_ms)
        && let Some(backend) = frontend.backend(kept).filter(takes)
    {
        return Some(backend.id.to_string());
    }
    let is_by_client = frontend.algorithm == BalancingAlgorithm::SourceHash
        || frontend.algorithm == BalancingAlgorithm::Maglev && frontend.affinity.is_some();
    let key = NatKey { protocol: frontend.protocol, src: SocketAddr::new(client, 0), dst: frontend.vip };
    let found = is_by_client.then(|| frontend.pick(&pick_inputs(flows, frontend, &key, 0, now_ms), |it| takes(&it)))?;
    found.map(|backend| backend.id.to_string())
}
