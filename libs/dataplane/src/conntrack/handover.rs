//! Hands flows over to the kernel's fast path, and takes them back. A flow's *slot* is the state that it shares with the kernel.
//!
//! A flow stays in the table while the kernel carries it. Whatever removes it from the table, or ends its connection, stops its slot
//! in the same step. A slot is started only under the flow's lock, so it never outlives the decision that allowed it.

use std::sync::atomic::Ordering::Release;
use std::time::Instant;

use overlay_wire::PeerIndex;

use super::entry::{FlowEntry, NO_SLOT, ProtocolState, SINGLE_EXCHANGE, TICKS_PER_SECOND, Tick};
use super::{Conntrack, ConntrackPacket, FlowKey};
use crate::path::{self, PathExit};
use crate::policy::pod_policy::FlowAge;
use crate::policy::{DecidedBy, FlowTuple, RuleLog};
use crate::reason::TrafficCount;
use crate::slots::{FlowSlot, SharedSlots};
use crate::tables::{OwnerLocation, PacketTables};
use crate::verdict::PacketOrigin;

/// The delay before a flow that the fast path did not take is offered again.
const OFFER_EVERY: Tick = TICKS_PER_SECOND;

/// The flow table's settings for the fast path.
#[derive(Clone, Debug)]
pub struct OffloadSettings {
    /// The memory that is shared with the programs.
    pub slots: SharedSlots,
    /// A flow is offered once it has had this many packets.
    pub after_packets: u64,
}

/// The two ends of a flow that the kernel may carry: the original source, then the original destination.
pub type FlowOrigins = [PacketOrigin; 2];

/// The outcome of reviewing a flow's slot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SlotRenewal {
    /// The slot.
    pub slot: u32,
    /// The traffic that the kernel has carried in each direction since the last review.
    pub carried: [TrafficCount; 2],
    /// The generation for each direction; 0 leaves it to the daemon.
    pub generations: [u32; 2],
}

/// The origin of each direction, if the tables allow the flow and it needs no per-packet handling.
#[must_use]
pub fn kernel_may_carry(tables: &PacketTables, tuple: &FlowTuple) -> Option<FlowOrigins> {
    if tables.spoke(tuple.src).is_some() || tables.spoke(tuple.dst).is_some() {
        return None;
    }
    let origin = |address| match tables.owner(address) {
        Some(OwnerLocation::Peer(peer)) => PacketOrigin::Peer(peer),
        Some(OwnerLocation::Local) | None => PacketOrigin::Tun,
    };
    let origins = [origin(tuple.src), origin(tuple.dst)];
    // The path of a flow that may be carried to an underlay address does not follow from its addresses.
    let by_routes = |origin, src, dst| path::find(tables, origin, src, dst).ok().filter(|path| path.leg.is_none());
    let forth = by_routes(origins[0], tuple.src, tuple.dst)?;
    by_routes(origins[1], tuple.dst, tuple.src)?;
    let decision = tables.policy.decide_aged(tuple, (forth.from, forth.to), forth.labels, FlowAge::Established);
    let is_logged = match decision.by {
        DecidedBy::Rule(rule) => {
            tables.policy.rules().get(rule as usize).is_some_and(|rule| rule.options.log || rule.options.audit)
        }
        _ => false,
    };
    let peer = |origin| if let PacketOrigin::Peer(peer) = origin { Some(peer) } else { None::<PeerIndex> };
    let is_limited = tables.rates.concerns((tuple.src, tuple.dst), (peer(origins[0]), peer(origins[1])));
    let is_diverted = tables.egress.egress_route(tuple.src, tuple.dst).is_some() && tables.is_outside(tuple.dst);
    (decision.allows() && decision.missing().is_none() && !is_logged && !is_limited && !is_diverted).then_some(origins)
}

impl FlowEntry {
    /// Whether the fast path can track the flow.
    fn is_steady(&self) -> bool {
        match &self.track {
            ProtocolState::Tcp(track) => track.is_steady(),
            ProtocolState::Udp => self.replied && !self.has_super_packets,
            ProtocolState::Echo | ProtocolState::Other | ProtocolState::Sctp(_) => false,
        }
    }

    fn count_carried(&mut self, carried: [TrafficCount; 2], now: Tick) {
        for (total, carried) in self.traffic.iter_mut().zip(carried) {
            total.merge(carried);
        }
        if carried.iter().any(|carried| carried.packets > 0) {
            self.is_long_lived |= now.wrapping_sub(self.created) > SINGLE_EXCHANGE;
            self.refresh(now);
        }
    }

    /// Loads the TCP windows from the kernel's slot.
    pub(super) fn load_windows(&mut self, slot: &FlowSlot) {
        if let ProtocolState::Tcp(track) = &mut self.track {
            track.load(slot);
        }
    }
}

impl Conntrack {
    /// Lets the table offer flows to the fast path.
    #[must_use]
    pub fn with_handover(mut self, handover: OffloadSettings) -> Self {
        self.shards.iter_mut().for_each(|shard| shard.get_mut().share(handover.slots.clone()));
        self.offload_after_packets = handover.after_packets;
        self.slots = Some(handover.slots);
        self
    }

    #[inline]
    pub(super) fn offload_slot(&self, entry: &FlowEntry) -> Option<&FlowSlot> {
        if entry.slot == NO_SLOT { None } else { self.slots.as_ref()?.get(entry.slot) }
    }

    /// Follows up on a packet that has passed: tells the flow's slot about it, or offers the flow.
    #[cold]
    pub(super) fn update_offload(
        &self,
        entry: &mut FlowEntry,
        log: &mut RuleLog,
        packet: &ConntrackPacket<'_>,
        now: Tick,
    ) {
        let is_inbound = packet.peer.is_some() && packet.path.exit == PathExit::Tun;
        entry.has_super_packets |= packet.segments > 1 && !is_inbound;
        let Some(slot) = self.offload_slot(entry) else {
            if entry.is_steady() {
                entry.offer_at = now + OFFER_EVERY;
                let is_encrypted = |peer| packet.tables.peer(peer).is_some_and(|peer| peer.authenticated);
                if !packet.peer.is_some_and(is_encrypted) {
                    log.offer(entry.original.tuple());
                }
            }
            return;
        };
        if !entry.is_steady() {
            slot.stop();
        }
        let ProtocolState::Tcp(track) = &entry.track else { return };
        // The slot keeps the windows even when it is stopped, because a program may still be at work on a packet.
        if track.is_opening() {
            entry.slot = NO_SLOT;
        } else {
            track.store(slot);
        }
    }

    /// Gives a flow a cleared slot, which stays stopped until [`Self::renew`]. Returns false if the flow is no longer eligible.
    pub fn hand_over(&self, tuple: &FlowTuple, number: u32, now: Instant) -> bool {
        let Some(slot) = self.slots.as_ref().and_then(|slots| slots.get(number)) else { return false };
        let handed = self.with_entry(tuple, now, |entry, _| {
            (entry.slot == NO_SLOT && entry.is_steady()).then(|| {
                if let ProtocolState::Tcp(track) = &entry.track {
                    track.share(slot);
                }
                (entry.slot, entry.offer_at) = (number, 0);
            })
        });
        handed.is_some()
    }

    /// Counts what the kernel has carried, and sets the slot's generations. Returns the packets that the flow has had in each
    /// direction, or `None` if it has ended or the kernel can no longer follow it.
    pub fn renew(&self, tuple: &FlowTuple, renewal: &SlotRenewal, now: Instant) -> Option<[u64; 2]> {
        self.with_entry(tuple, now, |entry, now| {
            let slot = self.offload_slot(entry).filter(|_| entry.slot == renewal.slot)?;
            entry.count_carried(renewal.carried, now);
            entry.load_windows(slot);
            entry.is_steady().then(|| {
                for (side, generation) in slot.0.iter().zip(renewal.generations) {
                    side.generation.store(generation, Release);
                }
                entry.traffic.map(|traffic| traffic.packets)
            })
        })
    }

    /// Counts what the kernel has carried, and leaves the slot as it is.
    pub fn count_carried(&self, tuple: &FlowTuple, number: u32, carried: [TrafficCount; 2], now: Instant) {
        self.with_entry(tuple, now, |entry, now| (entry.slot == number).then(|| entry.count_carried(carried, now)));
    }

    /// Separates a flow from its stopped slot. The flow is not offered again before `offer_at`.
    pub fn take_back(&self, tuple: &FlowTuple, number: u32, offer_at: Instant, now: Instant) {
        self.with_entry(tuple, now, |entry, _| {
            let slot = self.offload_slot(entry).filter(|_| entry.slot == number)?;
            entry.load_windows(slot);
            (entry.slot, entry.offer_at) = (NO_SLOT, self.tick(offer_at));
            Some(())
        });
    }

    /// Whether a packet with this tuple would be the reply of a flow.
    #[must_use]
    pub fn awaits_reply(&self, tuple: &FlowTuple, now: Instant) -> bool {
        self.with_entry(&tuple.reversed(), now, |_, _| Some(())).is_some()
    }

    pub(super) fn with_entry<T>(
        &self,
        tuple: &FlowTuple,
        now: Instant,
        work: impl FnOnce(&mut FlowEntry, Tick) -> Option<T>,
    ) -> Option<T> {
        let key = FlowKey::new(tuple.src, tuple.dst, tuple.protocol, tuple.src_port, tuple.dst_port);
        let (now, hash) = (self.tick(now), key.symmetric_hash(&self.secret));
        let mut shard = self.shards[self.shard_of(hash)].lock();
        let (handle, _) = shard.find(&key, hash)?;
        // The same tuple opened from the other side is a different flow.
        work(shard.get(handle).filter(|entry| entry.original == key && entry.expires > now)?, now)
    }
}

#[cfg(test)]
mod tests;
