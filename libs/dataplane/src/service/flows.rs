//! The NAT table of flows through virtual addresses.
//!
//! A flow has two keys: from the client to the virtual address, and from the backend to the client as the backend sees
//! it. Both are in the shard that the client's side hashes to.
//!
//! A flow's *mask* is the source that the backend sees instead of the client's (SNAT). A *leg* is a flow to or from the mesh's proxy.
//! A *detour* keeps its destination and only gets another source.

mod copy;
mod legs;

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher};
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use siphasher::sip::SipHasher13;

use self::copy::ShardChanges;
pub(crate) use self::legs::LegStep;
use super::closed_ports::ClosedPorts;
use super::log::{EndedFlow, FlowEnding};
use super::recent::RecentEntry;
use super::saved::SavedFlow;
use super::table::{Backend, BackendState, Frontend, FrontendState};
use super::tickets::{MeshLeg, TicketTable};
use crate::slots::SharedSlots;
use overlay_wire::mesh::MeshSide;
use overlay_wire::packet::protocol;

pub(crate) const SHARDS: usize = 16;
/// The divisor of a shard's capacity that gives one client's quota.
const CLIENT_QUOTA_DIVISOR: usize = 8;
/// The same for all outside clients together. Anybody can be one, and local clients need capacity.
const OUTSIDE_QUOTA_DIVISOR: usize = 2;
/// How long a connection waits for an outside client to complete the handshake, in milliseconds.
const HANDSHAKE_MS: u64 = 60_000;
/// Slots looked at by one call of [`NatTable::expire`].
const SWEEP_SLOTS: usize = 512;
/// Most clients whose backend is remembered, per shard.
const MAX_AFFINITIES: usize = 4096;

/// How long a closed connection of the mesh's proxy waits for late packets, in milliseconds. No ticket depends on it.
const PROXY_CLOSING_MS: u64 = 10_000;

/// The counters of flows that belong to no backend or service. Nobody reads them, and they are larger than a flow.
static UNCOUNTED: LazyLock<(Arc<BackendState>, Arc<FrontendState>)> = LazyLock::new(Default::default);

/// One of a flow's two keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(crate) struct NatKey {
    pub(crate) protocol: u8,
    pub(crate) src: SocketAddr,
    pub(crate) dst: SocketAddr,
}

/// A datagram flow idle for this many milliseconds no longer counts as a connection, and may be evicted when there is
/// no room. Most are one request and its reply.
const QUIET_MS: u64 = 10_000;

/// A connection idle for this many milliseconds may be evicted when there is no room. Most programs send keepalives after
/// two hours (RFC 5382 section 5).
const ABANDONED_MS: u64 = (2 * 3600 + 600) * 1000;

/// Whether flows of a protocol have a handshake and an end.
#[inline]
pub(crate) fn is_connection(protocol: u8) -> bool {
    matches!(protocol, protocol::TCP | protocol::SCTP)
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum NatPhase {
    /// Nothing came back yet.
    Opening,
    /// The backend answered.
    Open,
    /// An answered datagram flow that has been idle for some seconds. It may resume, but does not count against the
    /// backend.
    Idle,
    /// Both ends have closed, or one has aborted.
    Closing,
}

impl NatPhase {
    /// How long a flow lives without a packet, in milliseconds: a connection as long as in the filter's table ([`crate::Conntrack`]), where
    /// `half_closed` says that one end is done; UDP by RFC 4787 section 4.3.
    fn timeout_ms(self, protocol: u8, half_closed: bool) -> u64 {
        1000 * match (self, is_connection(protocol)) {
            (Self::Opening, _) => 30,
            (Self::Open | Self::Idle, true) if half_closed => 3600,
            (Self::Open | Self::Idle, true) => 24 * 3600,
            (Self::Open | Self::Idle, false) => 180,
            (Self::Closing, true) => 120,
            (Self::Closing, false) => 1,
        }
    }

    /// Whether a flow counts for its backend and service.
    fn is_active(self) -> bool {
        matches!(self, Self::Opening | Self::Open)
    }
}

#[derive(Debug)]
pub(crate) struct NatFlow {
    pub(crate) client: SocketAddr,
    pub(crate) vip: SocketAddr,
    pub(crate) protocol: u8,
    pub(crate) backend: SocketAddr,
    /// The source that the backend sees, if it is not the client's own.
    pub(crate) mask: Option<SocketAddr>,
    pub(crate) phase: NatPhase,
    /// Backends tried before this one.
    pub(crate) tried: Vec<SocketAddr>,
    /// The client's SYN or INIT, until the backend answers.
    pub(crate) syn: Option<Box<[u8]>>,
    /// The client's last SYN was translated and then lost through no fault of the backend, so the next one is no retry.
    pub(crate) is_unsent: bool,
    /// The backend has answered a SYN with a bare ACK, because it remembers an earlier connection with the same ends.
    pub(crate) is_challenged: bool,
    /// Which ends have sent FIN: 1 the client, 2 the backend.
    pub(crate) fins: u8,
    /// The revision of the services that the backend was last seen in.
    pub(crate) revision: u64,
    /// The revision of the tables under which the filter last allowed the client.
    pub(crate) filter_revision: u64,
    pub(crate) state: Arc<BackendState>,
    pub(crate) frontend: Arc<FrontendState>,
    /// When its first packet came.
    pub(crate) opened: Instant,
    /// The service's rate limit in bytes per second; 0: no limit.
    pub(crate) bytes_per_sec: u64,
    /// Bytes from the client, and to it.
    pub(crate) bytes: [u64; 2],
    /// The next sequence numbers that the client and the backend expect. For SCTP, the tag that each sends.
    pub(crate) expects: [u32; 2],
    /// Whether the client is outside the overlay, where addresses can be forged.
    pub(crate) is_outside: bool,
    /// The sequence number of the backend's SYN, until a client outside has acknowledged it. For SCTP it is 0 until the backend has
    /// accepted the cookie of any client.
    pub(crate) unacknowledged: Option<u32>,
    /// Its entry among the recent connections.
    pub(crate) recent: Option<RecentEntry>,
    /// Its slot, while the kernel carries it.
    pub(crate) slot: Option<Box<SlotReader>>,
    /// Its part in the mesh. It does not change while the flow is in the table.
    pub(crate) leg: MeshLeg,
    began_ms: u64,
    used_ms: u64,
}

/// A flow's view of its slot in the kernel's fast path.
#[derive(Debug)]
pub(crate) struct SlotReader {
    slots: SharedSlots,
    pub(crate) number: u32,
    /// Which side of the slot is the client's.
    client: usize,
    /// The bytes from the client and from the backend that the flow has counted.
    counted: [u64; 2],
}

impl SlotReader {
    pub(crate) fn new(slots: &SharedSlots, number: u32, client: usize) -> Self {
        let traffic = slots.get(number).map(|slot| slot.traffic()).unwrap_or_default();
        let counted = [client, 1 - client].map(|side| traffic[side].bytes);
        Self { slots: slots.clone(), number, client, counted }
    }
}

impl NatFlow {
    /// Counts the bytes that the kernel has carried since the last call, and returns whether there were any.
    pub(crate) fn read_slot(&mut self) -> bool {
        let Some(SlotReader { slots, number, client, counted }) = self.slot.as_deref_mut() else { return false };
        let Some(slot) = slots.get(*number) else { return false };
        let mut has_moved = false;
        for (from, side) in [*client, 1 - *client].map(|side| &slot.0[side]).into_iter().enumerate() {
            let total = side.bytes.load(Ordering::Relaxed);
            let more = total.saturating_sub(std::mem::replace(&mut counted[from], total));
            if more > 0 {
                has_moved = true;
                self.bytes[from] += more;
                self.frontend.counts.bytes[from].fetch_add(more, Ordering::Relaxed);
                if self.protocol == protocol::TCP {
                    self.expects[from] = side.max_ack.load(Ordering::Relaxed);
                }
            }
        }
        has_moved
    }

    pub(crate) fn new(
        key: &NatKey,
        frontend: &Frontend,
        backend: &Backend,
        mask: Option<SocketAddr>,
        now: Instant,
    ) -> Self {
        Self {
            client: key.src,
            vip: key.dst,
            protocol: key.protocol,
            backend: backend.address,
            mask,
            phase: NatPhase::Opening,
            tried: Vec::new(),
            syn: None,
            is_unsent: false,
            is_challenged: false,
            fins: 0,
            revision: 0,
            filter_revision: 0,
            state: Arc::clone(&backend.state),
            frontend: Arc::clone(&frontend.state),
            opened: now,
            bytes_per_sec: frontend.limits.bytes_per_sec,
            bytes: [0; 2],
            expects: [0; 2],
            is_outside: frontend.clients.are_outside(),
            unacknowledged: None,
            recent: None,
            slot: None,
            leg: MeshLeg::None,
            began_ms: 0,
            used_ms: 0,
        }
    }

    /// A flow to a place that no frontend lists. If that is its own destination, it only gets another source port.
    pub(crate) fn without_frontend(key: &NatKey, backend: SocketAddr, mask: SocketAddr, now: Instant) -> Self {
        let NatKey { protocol, src: client, dst: vip } = *key;
        let saved = SavedFlow { protocol, client, vip, backend, mask: Some(mask), idle_ms: 0, expects: [0; 2] };
        Self { phase: NatPhase::Opening, ..Self::restored(&saved, now) }
    }

    /// The same flow, counted and limited as one of a service's port. It must not be in the table yet.
    pub(crate) fn with_frontend(self, frontend: &Frontend) -> Self {
        Self { frontend: Arc::clone(&frontend.state), bytes_per_sec: frontend.limits.bytes_per_sec, ..self }
    }

    /// Whether it leads to the mesh's proxy, or comes from there.
    #[inline]
    pub(crate) fn is_leg(&self) -> bool {
        !matches!(self.leg, MeshLeg::None)
    }

    /// Whether it is translated after the filter, on the way to an instance of this host.
    #[inline]
    pub(crate) fn is_inward(&self) -> bool {
        match &self.leg {
            MeshLeg::None => false,
            MeshLeg::ToProxy(ticket) => MeshSide::of(ticket.address) == Some(MeshSide::Server),
            MeshLeg::FromProxy(_) => MeshSide::of(self.vip.ip()) == Some(MeshSide::Server),
        }
    }

    /// The client whose flow it is, also if the proxy has opened it.
    pub(crate) fn owner(&self) -> IpAddr {
        if let MeshLeg::FromProxy(client) = self.leg { client } else { self.client.ip() }
    }

    /// Whether the flow keeps its destination.
    pub(crate) fn is_detour(&self) -> bool {
        self.vip == self.backend
    }

    /// A flow restored from an earlier run.
    pub(crate) fn restored(saved: &SavedFlow, now: Instant) -> Self {
        Self {
            client: saved.client,
            vip: saved.vip,
            protocol: saved.protocol,
            backend: saved.backend,
            mask: saved.mask,
            phase: NatPhase::Open,
            tried: Vec::new(),
            syn: None,
            is_unsent: false,
            is_challenged: false,
            fins: 0,
            revision: 0,
            filter_revision: 0,
            state: Arc::clone(&UNCOUNTED.0),
            frontend: Arc::clone(&UNCOUNTED.1),
            opened: now,
            bytes_per_sec: 0,
            bytes: [0; 2],
            expects: saved.expects,
            is_outside: false,
            unacknowledged: None,
            recent: None,
            slot: None,
            leg: MeshLeg::None,
            began_ms: 0,
            used_ms: 0,
        }
    }

    /// Moves its counts to this frontend and backend.
    pub(crate) fn move_counts_to(&mut self, frontend: &Frontend, backend: &Backend) {
        if Arc::ptr_eq(&self.state, &backend.state) && Arc::ptr_eq(&self.frontend, &frontend.state) {
            return;
        }
        if self.phase.is_active() {
            self.state.active.fetch_sub(1, Ordering::Relaxed);
            self.frontend.active.fetch_sub(1, Ordering::Relaxed);
            backend.state.active.fetch_add(1, Ordering::Relaxed);
            frontend.state.active.fetch_add(1, Ordering::Relaxed);
        }
        if self.phase == NatPhase::Opening {
            self.state.pending.fetch_sub(1, Ordering::Relaxed);
            self.frontend.pending.fetch_sub(1, Ordering::Relaxed);
            backend.state.pending.fetch_add(1, Ordering::Relaxed);
            frontend.state.pending.fetch_add(1, Ordering::Relaxed);
        }
        (self.state, self.frontend) = (Arc::clone(&backend.state), Arc::clone(&frontend.state));
        self.bytes_per_sec = frontend.limits.bytes_per_sec;
    }

    pub(crate) fn set_phase(&mut self, phase: NatPhase) {
        if phase == NatPhase::Closing && self.phase != NatPhase::Closing {
            self.leave_recent();
            self.read_slot();
            let outcome = match self.phase {
                NatPhase::Opening => FlowEnding::Unanswered,
                _ if self.fins == 0 && is_connection(self.protocol) => FlowEnding::Reset,
                _ => FlowEnding::Done,
            };
            self.frontend.log.note(|| EndedFlow {
                protocol: self.protocol,
                client: self.client,
                vip: self.vip,
                backend: self.backend,
                bytes: self.bytes,
                lasted_ms: self.used_ms.saturating_sub(self.began_ms),
                outcome,
            });
        }
        if self.phase == NatPhase::Opening && phase != NatPhase::Opening {
            self.state.pending.fetch_sub(1, Ordering::Relaxed);
            self.frontend.pending.fetch_sub(1, Ordering::Relaxed);
            if phase == NatPhase::Closing {
                self.frontend.counts.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
        match (self.phase.is_active(), phase.is_active()) {
            // It no longer counts against the backend, though its ends stay reserved for a while.
            (true, false) => {
                self.state.active.fetch_sub(1, Ordering::Relaxed);
                self.frontend.active.fetch_sub(1, Ordering::Relaxed);
            }
            (false, true) => {
                self.state.active.fetch_add(1, Ordering::Relaxed);
                self.frontend.active.fetch_add(1, Ordering::Relaxed);
            }
            _ => {}
        }
        self.phase = phase;
    }

    fn leave_recent(&mut self) {
        if let Some(entry) = self.recent.take() {
            entry.remove();
        }
    }

    pub(crate) fn to_saved(&self, now_ms: u64) -> SavedFlow {
        let Self { protocol, client, vip, backend, mask, expects, .. } = *self;
        SavedFlow { protocol, client, vip, backend, mask, idle_ms: self.idle_ms(now_ms), expects }
    }

    pub(crate) fn forward(&self) -> NatKey {
        NatKey { protocol: self.protocol, src: self.client, dst: self.vip }
    }

    /// The key of the backend's packets.
    fn backward(&self) -> NatKey {
        NatKey { protocol: self.protocol, src: self.backend, dst: self.mask.unwrap_or(self.client) }
    }

    pub(crate) fn touch(&mut self, now_ms: u64) {
        self.used_ms = now_ms;
        if self.phase == NatPhase::Idle {
            self.set_phase(NatPhase::Open);
        }
    }

    /// How long ago it was used last.
    pub(crate) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.used_ms)
    }

    fn is_quiet(&self, now_ms: u64) -> bool {
        !is_connection(self.protocol) && self.idle_ms(now_ms) > QUIET_MS
    }

    /// Whether a new flow may evict this one, which is most likely no longer in use.
    fn is_abandoned(&self, now_ms: u64) -> bool {
        self.is_quiet(now_ms) || self.idle_ms(now_ms) > ABANDONED_MS
    }

    /// Whether the client's address may be spoofed.
    fn is_unconfirmed(&self) -> bool {
        self.is_outside && (self.phase == NatPhase::Opening || self.unacknowledged.is_some())
    }

    fn is_expired(&self, now_ms: u64) -> bool {
        self.unacknowledged.is_some() && self.idle_ms(now_ms) > HANDSHAKE_MS
            || self.phase == NatPhase::Closing
                && matches!(self.leg, MeshLeg::FromProxy(_))
                && self.idle_ms(now_ms) > PROXY_CLOSING_MS
            || self.idle_ms(now_ms) > self.phase.timeout_ms(self.protocol, self.fins != 0)
    }
}

/// Why a flow could not be added.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum InsertError {
    /// The table is full, or the client has used up its quota.
    Full,
    /// The backend already has a flow with this end.
    KeyInUse,
}

/// Hashes flow keys with a secret, so that an attacker cannot target one bucket.
#[derive(Clone, Debug)]
pub(crate) struct KeyedHasher([u8; 16]);

impl BuildHasher for KeyedHasher {
    type Hasher = SipHasher13;

    fn build_hasher(&self) -> SipHasher13 {
        SipHasher13::new_with_key(&self.0)
    }
}

/// The flows whose clients hash alike.
#[derive(Debug)]
pub(crate) struct NatShard {
    flows: Vec<Option<NatFlow>>,
    free: Vec<u32>,
    by_key: HashMap<NatKey, u32, KeyedHasher>,
    clients: HashMap<IpAddr, u32, KeyedHasher>,
    affinities: HashMap<(IpAddr, SocketAddr), (SocketAddr, u64), KeyedHasher>,
    /// When the affinities may next be searched for free space.
    affinity_search_ms: u64,
    /// How many flows are of clients outside the overlay.
    outside_flows: usize,
    capacity: usize,
    sweep_position: usize,
    /// The start of the next search for a free SNAT port.
    pub(crate) next_port: u16,
    changes: ShardChanges,
    /// Flows in all shards.
    total_flows: Arc<AtomicUsize>,
}

impl NatShard {
    fn new(capacity: usize, secret: &KeyedHasher, total_flows: &Arc<AtomicUsize>) -> Self {
        Self {
            total_flows: Arc::clone(total_flows),
            flows: Vec::new(),
            free: Vec::new(),
            by_key: HashMap::with_hasher(secret.clone()),
            clients: HashMap::with_hasher(secret.clone()),
            affinities: HashMap::with_hasher(secret.clone()),
            affinity_search_ms: 0,
            outside_flows: 0,
            capacity,
            sweep_position: 0,
            next_port: 0,
            changes: ShardChanges::default(),
        }
    }

    /// The live flow that a packet with this key belongs to, in either direction.
    pub(crate) fn find(&mut self, key: &NatKey, now_ms: u64) -> Option<(u32, &mut NatFlow)> {
        let at = *self.by_key.get(key)?;
        if self.flows.get(at as usize)?.as_ref()?.is_expired(now_ms) {
            self.remove(at);
            return None;
        }
        self.changes.slots.note(at);
        self.flows.get_mut(at as usize)?.as_mut().map(|flow| (at, flow))
    }

    /// The flow at an index that [`Self::find`] has returned.
    #[inline]
    pub(crate) fn at(&self, at: u32) -> Option<&NatFlow> {
        self.flows.get(at as usize)?.as_ref()
    }

    /// Whether a key belongs to a flow that is still active.
    pub(crate) fn is_in_use(&self, key: &NatKey) -> bool {
        let flow = self.by_key.get(key).and_then(|at| self.flows.get(*at as usize)?.as_ref());
        flow.is_some_and(|flow| flow.phase != NatPhase::Closing)
    }

    /// Ends the flow that a key belongs to.
    pub(crate) fn forget(&mut self, key: &NatKey) {
        if let Some(at) = self.by_key.get(key).copied() {
            self.remove(at);
        }
    }

    pub(crate) fn add(&mut self, mut flow: NatFlow, used_ms: u64) -> Result<(), InsertError> {
        let client = flow.owner();
        if !self.has_space(&flow) {
            self.evict_for(&flow, used_ms);
            if !self.has_space(&flow) {
                return Err(InsertError::Full);
            }
        }
        let (forward, backward) = (flow.forward(), flow.backward());
        if self.is_in_use(&forward) || self.is_in_use(&backward) {
            return Err(InsertError::KeyInUse);
        }
        // Closed flows make room.
        self.forget(&forward);
        self.forget(&backward);
        flow.began_ms = used_ms;
        flow.touch(used_ms);
        if flow.phase.is_active() {
            flow.state.active.fetch_add(1, Ordering::Relaxed);
            flow.frontend.active.fetch_add(1, Ordering::Relaxed);
        }
        if flow.phase == NatPhase::Opening {
            flow.state.pending.fetch_add(1, Ordering::Relaxed);
            flow.frontend.pending.fetch_add(1, Ordering::Relaxed);
        }
        let at = self.free.pop().unwrap_or_else(|| {
            self.flows.push(None);
            self.flows.len() as u32 - 1
        });
        self.outside_flows += usize::from(flow.is_outside);
        self.flows[at as usize] = Some(flow);
        self.changes.slots.note(at);
        self.by_key.insert(forward, at);
        self.by_key.insert(backward, at);
        *self.clients.entry(client).or_default() += 1;
        self.total_flows.fetch_add(1, Ordering::Relaxed);
        Ok(())
    }

    fn has_space(&self, new: &NatFlow) -> bool {
        let held = self.clients.get(&new.owner()).copied().unwrap_or(0) as usize;
        self.len() < self.capacity && held < (self.capacity / CLIENT_QUOTA_DIVISOR).max(1) && !self.is_outside_full(new)
    }

    fn is_outside_full(&self, new: &NatFlow) -> bool {
        new.is_outside && self.outside_flows >= self.capacity.div_ceil(OUTSIDE_QUOTA_DIVISOR)
    }

    /// Evicts flows that matter less than a new one, with a bounded amount of work: closed flows that only wait for
    /// late packets, datagram flows idle for seconds, and connections idle for hours. A client over its quota evicts
    /// its own flows. Those of outside clients that have not completed the handshake go too.
    fn evict_for(&mut self, new: &NatFlow, now_ms: u64) {
        let (is_full, is_outside_full) = (self.len() >= self.capacity, self.is_outside_full(new));
        for _ in 0..SWEEP_SLOTS.min(self.flows.len()) {
            let at = self.sweep_position % self.flows.len();
            self.sweep_position = at + 1;
            let is_evictable = |flow: &NatFlow| {
                let competes = is_full || is_outside_full && flow.is_outside || flow.owner() == new.owner();
                flow.phase == NatPhase::Closing || competes && (flow.is_abandoned(now_ms) || flow.is_unconfirmed())
            };
            if let Some(flow) = self.flows[at].as_mut().filter(|flow| is_evictable(flow)) {
                flow.set_phase(NatPhase::Closing);
                self.remove(at as u32);
                if self.has_space(new) {
                    return;
                }
            }
        }
    }

    /// Removes a flow and returns it.
    pub(crate) fn remove(&mut self, at: u32) -> Option<NatFlow> {
        let mut flow = self.flows.get_mut(at as usize)?.take()?;
        flow.leave_recent();
        flow.read_slot();
        // The kernel must not go on translating it.
        if let Some(slot) = flow.slot.as_ref().and_then(|reader| reader.slots.get(reader.number)) {
            slot.stop();
        }
        self.total_flows.fetch_sub(1, Ordering::Relaxed);
        self.outside_flows -= usize::from(flow.is_outside);
        self.free.push(at);
        self.changes.note_removal(&flow, self.capacity);
        self.by_key.remove(&flow.forward());
        self.by_key.remove(&flow.backward());
        if flow.phase.is_active() {
            flow.state.active.fetch_sub(1, Ordering::Relaxed);
            flow.frontend.active.fetch_sub(1, Ordering::Relaxed);
        }
        if flow.phase == NatPhase::Opening {
            flow.state.pending.fetch_sub(1, Ordering::Relaxed);
            flow.frontend.pending.fetch_sub(1, Ordering::Relaxed);
        }
        let client = flow.owner();
        if let Some(held) = self.clients.get_mut(&client) {
            *held -= 1;
            if *held == 0 {
                self.clients.remove(&client);
            }
        }
        Some(flow)
    }

    /// The backend that a client had before, while that is remembered.
    pub(crate) fn affinity(&self, client: IpAddr, vip: SocketAddr, now_ms: u64) -> Option<SocketAddr> {
        self.affinities.get(&(client, vip)).filter(|(_, until)| *until > now_ms).map(|(backend, _)| *backend)
    }

    /// Remembers the backend of a client.
    pub(crate) fn set_affinity(
        &mut self,
        client: IpAddr,
        vip: SocketAddr,
        backend: SocketAddr,
        until_ms: u64,
        now_ms: u64,
    ) {
        if self.affinities.len() >= MAX_AFFINITIES && !self.affinities.contains_key(&(client, vip)) {
            // This looks at every entry, so it is not repeated for each packet of a flood.
            if now_ms >= self.affinity_search_ms {
                self.affinity_search_ms = now_ms + 1000;
                self.affinities.retain(|_, (_, until)| *until > now_ms);
            }
            if self.affinities.len() >= MAX_AFFINITIES {
                return;
            }
        }
        self.affinities.insert((client, vip), (backend, until_ms));
        self.changes.note_affinity(client, vip);
    }

    fn len(&self) -> usize {
        self.flows.len() - self.free.len()
    }

    /// Removes and returns the flows that match a predicate.
    pub(crate) fn remove_matching(&mut self, mut ends: impl FnMut(&NatFlow) -> bool) -> Vec<NatFlow> {
        let ending = |(at, flow): (usize, &Option<NatFlow>)| flow.as_ref().is_some_and(&mut ends).then_some(at as u32);
        let indexes: Vec<u32> = self.flows.iter().enumerate().filter_map(ending).collect();
        indexes.into_iter().filter_map(|at| self.remove(at)).collect()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &NatFlow> {
        self.flows.iter().flatten()
    }

    fn sweep(&mut self, now_ms: u64) {
        for _ in 0..SWEEP_SLOTS.min(self.flows.len()) {
            let at = self.sweep_position % self.flows.len();
            self.sweep_position = at + 1;
            let Some(flow) = self.flows[at].as_mut() else { continue };
            if flow.is_expired(now_ms) {
                // A datagram flow normally ends by going silent.
                flow.set_phase(NatPhase::Closing);
                self.remove(at as u32);
            } else if flow.phase == NatPhase::Open && flow.is_quiet(now_ms) {
                flow.set_phase(NatPhase::Idle);
            }
        }
    }
}

/// All flows, shared by the workers.
#[derive(Debug)]
pub(crate) struct NatTable {
    shards: Box<[Mutex<NatShard>]>,
    pub(crate) tickets: TicketTable,
    /// The SNAT ports of a predecessor's closed connections.
    closed_ports: Mutex<ClosedPorts>,
    secret: KeyedHasher,
    total_flows: Arc<AtomicUsize>,
}

impl NatTable {
    /// A table of at most `capacity` flows; `seed` keys its hashes.
    pub(crate) fn new(capacity: usize, seed: [u8; 16]) -> Self {
        let secret = KeyedHasher(seed);
        let each = capacity.div_ceil(SHARDS);
        let total_flows = Arc::default();
        let shards = (0..SHARDS).map(|_| Mutex::new(NatShard::new(each, &secret, &total_flows))).collect();
        Self { shards, tickets: TicketTable::default(), closed_ports: Mutex::default(), secret, total_flows }
    }

    /// Locks the shard for a client's address, or for its mask.
    pub(crate) fn shard(&self, near: SocketAddr) -> MutexGuard<'_, NatShard> {
        self.shards[self.shard_of(near)].lock()
    }

    /// The number of that shard.
    pub(crate) fn shard_of(&self, near: SocketAddr) -> usize {
        (self.secret.hash_one(near) >> 32) as usize % SHARDS
    }

    /// Locks the shard that holds a client's affinities.
    pub(crate) fn affinity_shard(&self, client: IpAddr) -> MutexGuard<'_, NatShard> {
        self.shards[(self.secret.hash_one(client) >> 32) as usize % SHARDS].lock()
    }

    /// A keyed hash of the input, which outsiders cannot predict.
    pub(crate) fn secret_hash(&self, words: &[u64]) -> u64 {
        let mut hasher = self.secret.build_hasher();
        words.iter().for_each(|word| hasher.write_u64(*word));
        hasher.finish()
    }

    /// The same for any value.
    pub(crate) fn secret_hash_of(&self, value: impl std::hash::Hash) -> u64 {
        self.secret.hash_one(value)
    }

    /// The shard with this number; `None` past the last.
    pub(crate) fn nth_shard(&self, number: usize) -> Option<MutexGuard<'_, NatShard>> {
        self.shards.get(number).map(Mutex::lock)
    }

    /// Removes expired flows, with a bounded amount of work.
    pub(crate) fn expire(&self, now_ms: u64) {
        self.shards.iter().for_each(|shard| shard.lock().sweep(now_ms));
        self.tickets.expire(now_ms);
    }

    pub(crate) fn seed(&self) -> [u8; 16] {
        self.secret.0
    }

    pub(crate) fn len(&self) -> usize {
        self.total_flows.load(Ordering::Relaxed)
    }
}
