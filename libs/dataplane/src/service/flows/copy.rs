//! Copies the table to a successor while packets pass: all flows first, and then those that have changed.
//!
//! A change is 124 bytes, big-endian: kind, protocol, phase and marks (1 each); client, virtual address, backend and mask (18 each, port 0
//! for none); milliseconds (8); the expected sequence numbers (4 each); the unacknowledged one (4); bytes in each direction (8 each); and
//! the position among the recent connections (4 and 8).

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::time::Instant;

use parking_lot::MutexGuard;

use super::{LegStep, MAX_AFFINITIES, NatFlow, NatKey, NatPhase, NatShard, NatTable};
use crate::journal::DirtySlots;
use crate::service::closed_ports::ClosedPorts;
use crate::service::recent::{RecentEntry, RecentFlows};
use crate::service::saved::SavedFlow;

const CHANGE_BYTES: usize = 124;
/// The kinds of change. An affinity has its remaining time where a flow has its idle time.
const FLOW: u8 = 0;
const REMOVAL: u8 = 1;
const AFFINITY: u8 = 2;
const PHASES: [NatPhase; 4] = [NatPhase::Opening, NatPhase::Open, NatPhase::Idle, NatPhase::Closing];
/// The marks. The lowest two bits say which ends have sent FIN.
const FINS: u8 = 3;
const OUTSIDE: u8 = 4;
const UNACKNOWLEDGED: u8 = 8;
const UNSENT: u8 = 16;

/// The changes of one shard that the successor lacks.
#[derive(Debug, Default)]
pub(super) struct ShardChanges {
    pub(super) slots: DirtySlots,
    removed: Vec<NatKey>,
    affinities: BTreeSet<(IpAddr, SocketAddr)>,
}

impl ShardChanges {
    /// A removal that finds no room leaves the flow to the successor's timeouts.
    pub(super) fn note_removal(&mut self, flow: &NatFlow, capacity: usize) {
        if self.slots.is_kept() && self.removed.len() < capacity {
            self.removed.push(flow.forward());
        }
    }

    pub(super) fn note_affinity(&mut self, client: IpAddr, vip: SocketAddr) {
        if self.slots.is_kept() && self.affinities.len() < 2 * MAX_AFFINITIES {
            self.affinities.insert((client, vip));
        }
    }
}

/// One change. Removals and affinities use only `kind` and some of `flow`.
struct NatChange {
    kind: u8,
    flow: SavedFlow,
    phase: u8,
    marks: u8,
    unacknowledged: u32,
    bytes: [u64; 2],
    recent: (u32, u64),
}

impl NatChange {
    fn plain(kind: u8, key: NatKey, backend: SocketAddr, idle_ms: u64) -> Self {
        let NatKey { protocol, src: client, dst: vip } = key;
        let flow = SavedFlow { protocol, client, vip, backend, mask: None, idle_ms, expects: [0; 2] };
        Self { kind, flow, phase: 0, marks: 0, unacknowledged: 0, bytes: [0; 2], recent: (0, 0) }
    }

    fn of(flow: &NatFlow, now_ms: u64) -> Self {
        let marks =
            [(flow.is_outside, OUTSIDE), (flow.unacknowledged.is_some(), UNACKNOWLEDGED), (flow.is_unsent, UNSENT)];
        Self {
            kind: FLOW,
            flow: flow.to_saved(now_ms),
            phase: PHASES.iter().position(|phase| *phase == flow.phase).unwrap_or(0) as u8,
            marks: marks.iter().fold(flow.fins & FINS, |all, (is_set, mark)| if *is_set { all | mark } else { all }),
            unacknowledged: flow.unacknowledged.unwrap_or(0),
            bytes: flow.bytes,
            recent: flow.recent.as_ref().map_or((0, 0), RecentEntry::position),
        }
    }

    fn key(&self) -> NatKey {
        NatKey { protocol: self.flow.protocol, src: self.flow.client, dst: self.flow.vip }
    }

    fn to_flow(&self, recent: Option<&RecentFlows>, now: Instant) -> Option<NatFlow> {
        Some(NatFlow {
            phase: *PHASES.get(usize::from(self.phase))?,
            fins: self.marks & FINS,
            is_outside: self.marks & OUTSIDE != 0,
            is_unsent: self.marks & UNSENT != 0,
            unacknowledged: (self.marks & UNACKNOWLEDGED != 0).then_some(self.unacknowledged),
            bytes: self.bytes,
            recent: recent.and_then(|recent| recent.entry_at(self.recent)),
            ..NatFlow::restored(&self.flow, now)
        })
    }

    fn emit(&self, out: &mut Vec<u8>) {
        let flow = &self.flow;
        out.extend_from_slice(&[self.kind, flow.protocol, self.phase, self.marks]);
        for end in [flow.client, flow.vip, flow.backend, flow.mask.unwrap_or((Ipv6Addr::UNSPECIFIED, 0).into())] {
            out.extend_from_slice(&match end.ip() {
                IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
                IpAddr::V6(address) => address.octets(),
            });
            out.extend_from_slice(&end.port().to_be_bytes());
        }
        out.extend_from_slice(&flow.idle_ms.to_be_bytes());
        [flow.expects[0], flow.expects[1], self.unacknowledged]
            .iter()
            .for_each(|it| out.extend_from_slice(&it.to_be_bytes()));
        self.bytes.iter().for_each(|count| out.extend_from_slice(&count.to_be_bytes()));
        out.extend_from_slice(&self.recent.0.to_be_bytes());
        out.extend_from_slice(&self.recent.1.to_be_bytes());
    }

    fn parse(bytes: &[u8; CHANGE_BYTES]) -> Self {
        fn field<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
            *bytes[at..].first_chunk().expect("every field lies within a change")
        }
        let (word, long) = (|at| u32::from_be_bytes(field(bytes, at)), |at| u64::from_be_bytes(field(bytes, at)));
        let [client, vip, backend, mask] = [4, 22, 40, 58].map(|at| {
            let address = Ipv6Addr::from(field::<16>(bytes, at)).to_canonical();
            SocketAddr::new(address, u16::from_be_bytes(field(bytes, at + 16)))
        });
        let [kind, protocol, phase, marks] = field(bytes, 0);
        let mask = (mask.port() != 0).then_some(mask);
        let flow = SavedFlow { protocol, client, vip, backend, mask, idle_ms: long(76), expects: [word(84), word(88)] };
        Self {
            kind,
            flow,
            phase,
            marks,
            unacknowledged: word(92),
            bytes: [long(96), long(104)],
            recent: (word(112), long(116)),
        }
    }
}

impl NatShard {
    /// Removals come first, because a new flow may have the key of one that is gone.
    fn take_keyed_changes(&mut self, now_ms: u64, out: &mut Vec<u8>) {
        for key in std::mem::take(&mut self.changes.removed) {
            NatChange::plain(REMOVAL, key, key.dst, 0).emit(out);
        }
        for (client, vip) in std::mem::take(&mut self.changes.affinities) {
            if let Some((backend, until_ms)) = self.affinities.get(&(client, vip)) {
                let key = NatKey { protocol: 0, src: (client, 0).into(), dst: vip };
                NatChange::plain(AFFINITY, key, *backend, until_ms.saturating_sub(now_ms)).emit(out);
            }
        }
    }
}

impl NatTable {
    pub(crate) fn begin_copy(&self) {
        for shard in &self.shards {
            let mut shard = shard.lock();
            let affinities = shard.affinities.keys().copied().collect();
            shard.changes = ShardChanges { slots: DirtySlots::begun(shard.capacity), removed: Vec::new(), affinities };
        }
    }

    pub(crate) fn end_copy(&self) {
        self.shards.iter().for_each(|shard| shard.lock().changes = ShardChanges::default());
    }

    pub(crate) fn take_changes(&self, now_ms: u64, write: &mut dyn FnMut(&[u8])) {
        let mut out = Vec::new();
        for shard in &self.shards {
            let (mut word, mut is_done) = (0, false);
            while !is_done {
                let mut shard = shard.lock();
                shard.take_keyed_changes(now_ms, &mut out);
                let slots = shard.changes.slots.take(&mut word);
                is_done = slots.is_none();
                for flow in slots.into_iter().flatten().filter_map(|slot| shard.flows.get(slot)?.as_ref()) {
                    NatChange::of(flow, now_ms).emit(&mut out);
                }
                // The next round would take the lock again before a waiting worker has woken.
                MutexGuard::unlock_fair(shard);
                write(&out);
                out.clear();
            }
        }
    }

    /// Returns how many flows were invalid or had no room, and how many keep their destination.
    pub(crate) fn apply_changes(
        &self,
        bytes: &[u8],
        recent: Option<&RecentFlows>,
        (now_ms, now): (u64, Instant),
    ) -> (usize, u64) {
        let (changes, rest) = bytes.as_chunks();
        let (mut refused, mut detours) = (usize::from(!rest.is_empty()), 0);
        let mut closed_ports = *self.closed_ports.lock();
        let mut apply = |change: &NatChange| {
            let mut shard = self.shard(change.flow.client);
            shard.replace(&change.key());
            if change.kind == REMOVAL {
                return;
            }
            let Some(flow) = change.to_flow(recent, now).filter(|_| change.kind == FLOW) else {
                refused += 1;
                return;
            };

            let is_closed = flow.phase == NatPhase::Closing;
            if let Some(mask) = flow.mask.filter(|_| is_closed) {
                closed_ports.insert(mask.port());
            }
            let Some(flow) = self.with_leg(&shard, flow) else {
                // A closed flow may outlast the one that knew its client.
                refused += usize::from(!is_closed);
                return;
            };
            detours += u64::from(flow.is_detour());
            shard.replace(&flow.backward());
            refused += usize::from(shard.add(flow, now_ms.saturating_sub(change.flow.idle_ms)).is_err());
        };

        // Flows that need others come last. A later change with the same key overrides them.
        let mut postponed = HashMap::new();
        for change in changes.iter().map(NatChange::parse) {
            let SavedFlow { client, vip, backend, idle_ms, .. } = change.flow;
            if change.kind == AFFINITY {
                self.affinity_shard(client.ip()).set_affinity(
                    client.ip(),
                    vip,
                    backend,
                    now_ms.saturating_add(idle_ms),
                    now_ms,
                );
            } else if change.kind == FLOW && LegStep::of(&change.flow) > LegStep::FromClient {
                postponed.insert(change.key(), change);
            } else {
                postponed.remove(&change.key());
                apply(&change);
            }
        }
        let mut postponed: Vec<NatChange> = postponed.into_values().collect();
        postponed.sort_by_key(|change| LegStep::of(&change.flow));
        postponed.iter().for_each(apply);

        self.continue_rotation(closed_ports);
        (refused, detours)
    }

    /// Moves every shard's search for SNAT ports past those that the predecessor has just used.
    fn continue_rotation(&self, closed_ports: ClosedPorts) {
        let before = std::mem::replace(&mut *self.closed_ports.lock(), closed_ports);
        if closed_ports != before
            && let Some(next_port) = closed_ports.next_port()
        {
            self.begin_rotation_at(next_port);
        }
    }

    /// Sets where every shard's search for SNAT ports begins, counted from the first of them.
    pub(crate) fn begin_rotation_at(&self, position: u16) {
        self.shards.iter().for_each(|shard| shard.lock().next_port = position);
    }
}

impl NatShard {
    /// Removes an earlier copy of a flow. Its entry among the recent connections is still the predecessor's to remove.
    fn replace(&mut self, key: &NatKey) {
        if let Some((at, flow)) = self.find(key, 0) {
            flow.recent = None;
            self.remove(at);
        }
    }
}
